"""Tests of waiting for a future that outlives its waiter."""

import asyncio

import pytest
from raftstorage.proto.util.futures import wait_shielded


def test_a_failure_after_a_cancellation_reaches_the_next_waiter_and_is_not_logged(caplog):
    async def main():
        future = asyncio.get_running_loop().create_future()
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0):
                await wait_shielded(future)
        asyncio.get_running_loop().call_soon(future.set_exception, OSError("late"))
        with pytest.raises(OSError, match="late"):
            await wait_shielded(future)

    asyncio.run(main())
    assert not caplog.records
