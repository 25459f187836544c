"""Overlaps the disk reads of a copy. Its records are scattered, because the store is ordered by oid.

Threads read the next records into the caches and discard them. The real read follows on the event loop as usual,
so the threads decide no result, and the real read meets any damage itself.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Iterator
from concurrent.futures import Future

from raftstorage.node.engine.engine import Engine
from raftstorage.node.engine.types import EngineError, ScanPosition

#: The threads start once a whole time slice has read fewer records than this.
MAX_COLD_SLICE_RECORDS = 50
#: This many groups of records are requested ahead of the real read, which waits for all but the last group. The
#: disk thus works while the event loop does.
WINDOW_GROUPS, GROUP_RECORDS = 3, 256


class RecordWarmer:
    """Warms the records of the transactions up to the tid `stop`, for one response."""

    def __init__(self, engine: Engine, stop: bytes | None) -> None:
        self._engine = engine
        self._stop = stop
        self._next: ScanPosition | None = ScanPosition(b"")
        # For each group, the position after its last record, and its reads.
        self._groups: deque[tuple[ScanPosition | None, list[Future[None]]]] = deque()

    def advance(self, position: ScanPosition, timeout: float) -> Iterator[Awaitable[object] | None]:
        """Prepare a real read at `position`. Yields what to wait for, which takes at most `timeout` seconds."""
        engine, groups, position = self._engine, self._groups, ScanPosition(position.tid, abs(position.skip))
        while groups and (end := groups[0][0]) is not None and end <= position:
            groups.popleft()
        while self._next is not None and len(groups) < WINDOW_GROUPS:
            start = max(self._next, position)
            try:
                keys, self._next = engine.reader.list_record_keys(start, self._stop, GROUP_RECORDS)
            except EngineError:  # the real read may not get that far
                keys, self._next = [], None
            groups.append((self._next, engine.state.store.warm("records", keys)))
        needed = list(groups)[: WINDOW_GROUPS - 1]
        if pending := [asyncio.wrap_future(each) for _, reads in needed for each in reads if not each.done()]:
            yield asyncio.wait(pending, timeout=timeout)
        elif engine.state.time_budget.is_spent():
            yield None
