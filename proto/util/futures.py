"""Waits for an asyncio future that outlives its waiter."""

from __future__ import annotations

import asyncio
from typing import TypeVar

T = TypeVar("T")


async def wait_shielded(future: asyncio.Future[T]) -> T:
    """Return the result of `future`. Cancelling the caller does not cancel `future`.

    Unlike `asyncio.shield` on Python 3.14, this does not log an exception that arrives after such a cancellation.
    """
    if not future.done():
        try:
            await asyncio.wait([future])
        except asyncio.CancelledError:
            future.add_done_callback(lambda done: done.cancelled() or done.exception())
            raise
    return future.result()
