"""Counts the loads for which an application waits, and times its requests."""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Callable
from typing import Any

from raftstorage.client.cluster import Cluster
from raftstorage.client.storage.read.readahead import ReadAhead

#: The calls of a ZODB connection that count as time in the storage.
STORAGE_CALLS = (
    "load", "prefetch", "sync", "poll_invalidations", "afterCompletion", "new_oid", "tpc_begin", "store",
    "storeBlob", "checkCurrentSerialInTransaction", "tpc_vote", "tpc_finish",
)  # fmt: skip

Figures = dict[str, float]


class LoadMeter:
    """Patches the client's classes for the rest of the process. Create only one.

    A load is blocking if it sends a request, or if it waits for a batch that read-ahead has requested.
    """

    def __init__(self) -> None:
        self.figures: Figures = defaultdict(float)
        self.count_as_blocking(Cluster, "load")
        self.count_as_blocking(ReadAhead, "wait_if_in_flight", ReadAhead._is_in_flight)

    def count_as_blocking(self, owner: type, name: str, blocks: Callable[..., bool] = lambda *_: True) -> None:
        method = getattr(owner, name)

        def counted(*arguments: Any, **options: Any) -> Any:
            self.figures["blocking loads"] += blocks(*arguments)
            return method(*arguments, **options)

        setattr(owner, name, counted)

    def time_storage(self, connection: Any) -> None:
        """Measure the time that a ZODB connection spends in its storage."""
        connection._storage = connection._normal_storage = _TimedStorage(connection._storage, self.figures)

    def measure(self, request: Callable[[], object]) -> Figures:
        self.figures.clear()
        started = time.perf_counter()
        request()
        self.figures["request ms"] = 1000 * (time.perf_counter() - started)
        return self.figures.copy()


class _TimedStorage:
    def __init__(self, storage: Any, figures: Figures) -> None:
        self.__providedBy__ = storage.__providedBy__
        self._storage = storage
        self._figures = figures

    def __getattr__(self, name: str) -> Any:
        found = getattr(self._storage, name)

        def timed(*arguments: Any, **options: Any) -> Any:
            started = time.perf_counter()
            try:
                return found(*arguments, **options)
            finally:
                self._figures["storage ms"] += 1000 * (time.perf_counter() - started)

        return timed if name in STORAGE_CALLS else found
