"""A stand-in for the threads that read and write snapshot files."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

T = TypeVar("T")


class InlineWorker:
    """A `Worker` that runs functions inline, for an event loop that has nothing else to do."""

    async def run(self, work: Callable[[], T]) -> T:
        """Run `work()` in the calling thread."""
        return work()

    async def close(self) -> None:
        """Do nothing, because there are no threads to stop."""
