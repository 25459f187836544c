"""Lets the open votes finish before a planned leadership transfer.

Votes live in the leader's memory. A transaction whose vote is lost can conflict in its second phase, when the
application's other resources may have committed already.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

#: How long the open votes get to finish.
DRAIN_TIMEOUT_SECONDS = 1.0
POLL_SECONDS = 0.005


class VoteDrain:
    """Holds back new transactions in all databases of a node. Use it from the event loop."""

    def __init__(self) -> None:
        #: Makes way for the open votes, and returns whether all have ended. The storage services set this.
        self.drain_votes: Callable[[], bool] = lambda: True
        self._holds = 0

    @property
    def is_active(self) -> bool:
        return self._holds > 0

    @asynccontextmanager
    async def hold(self) -> AsyncIterator[None]:
        """Enter the block once no vote is open, or after DRAIN_TIMEOUT_SECONDS. No transaction begins in it."""
        clock = asyncio.get_running_loop().time
        deadline = clock() + DRAIN_TIMEOUT_SECONDS
        self._holds += 1
        try:
            while not self.drain_votes() and clock() < deadline:  # noqa: ASYNC110 - keeps the commit path free
                await asyncio.sleep(POLL_SECONDS)
            yield
        finally:
            self._holds -= 1
