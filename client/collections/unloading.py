"""Bounds the memory of a long read. The object cache shrinks only at savepoints and between transactions."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sized
from typing import Any, TypeVar

#: Number of members that a read processes between two rounds of unloading.
UNLOAD_INTERVAL_MEMBERS = 5000
#: Number of index entries that take about as much memory as one loaded member.
ENTRIES_PER_MEMBER = 4

Batch = TypeVar("Batch", bound=Sized)


class Unloader:
    """Turns the objects that a read has loaded back into ghosts, apart from those of its first interval.

    Objects that were loaded earlier stay loaded, because the application may rely on their volatile attributes, or
    may not have marked a change yet.
    """

    def __init__(self, jar: Any) -> None:
        self._cache = jar.cache if hasattr(jar, "cache") else jar._cache  # ZODB's connection has `_cache`
        self._kept: set[bytes] | None = None
        self._remaining: float = UNLOAD_INTERVAL_MEMBERS

    def advance(self, members: float) -> None:
        """Record that the read has finished with this number of members."""
        self._remaining -= members
        if self._remaining > 0:
            return
        loaded = self._cache.lru_items()
        if self._kept is None:
            self._kept = {oid for oid, _ in loaded}
        for oid, obj in loaded:
            if oid not in self._kept:
                obj._p_deactivate()  # has no effect on a changed object
        # Each round walks the whole cache, so a large cache gets fewer rounds.
        self._remaining = max(UNLOAD_INTERVAL_MEMBERS, len(self._kept) // 10)

    def read_batches(self, batches: Iterable[Batch]) -> Iterator[Batch]:
        """Yield batches of index entries or member ids, and unload the index leaves that they came from."""
        for batch in batches:
            yield batch
            self.advance(len(batch) / ENTRIES_PER_MEMBER)
