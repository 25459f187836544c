"""A process that serves stays awake only where the next request is known to follow at once."""

from __future__ import annotations

import asyncio

import pytest
from raftstorage.node.embedded.lingering import LINGER_SECONDS, Lingering


def test_it_stays_awake_behind_calls_that_were_followed_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    now, turns = [0.0], []
    monkeypatch.setattr("os.sched_yield", lambda: turns.append(None))

    async def is_awake() -> bool:
        turns.clear()
        for _ in range(3):
            await asyncio.sleep(0)
        return bool(turns)

    async def serve() -> None:
        lingering = Lingering(lambda: now[0])

        async def answer(call: str, pause: float) -> bool:
            """Whether it stays awake at first."""
            lingering.answered(call)
            was_awake = await is_awake()
            now[0] += pause * LINGER_SECONDS
            assert await is_awake() == (was_awake and pause < 1)
            lingering.asked()
            assert not await is_awake()
            return was_awake

        steps = [("vote", 0.5), ("finish", 2), ("vote", 0.5), ("finish", 2), ("vote", 2), ("vote", 0.5)]
        assert [await answer(*step) for step in steps] == [False, False, True, False, True, False]

    asyncio.run(serve())
