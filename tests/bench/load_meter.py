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
#: A wrapper of these steps would make every commit of RaftStorage vote, so they are timed one layer below.
COMMITTER_CALLS = {"tpc_vote": "vote", "tpc_finish": "finish"}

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
        adapter = connection._storage
        committer = getattr(getattr(adapter, "_storage", None), "_committer", None)
        for name in STORAGE_CALLS:
            if committer is not None and name in COMMITTER_CALLS:
                self._time_method(committer, COMMITTER_CALLS[name])
            elif hasattr(adapter, name):
                self._time_method(adapter, name)

    def _time_method(self, owner: object, name: str) -> None:
        if hasattr(method := getattr(owner, name), "is_timed"):  # connections share their committer
            return

        def timed(*arguments: Any, **options: Any) -> Any:
            started = time.perf_counter()
            try:
                return method(*arguments, **options)
            finally:
                self.figures["storage ms"] += 1000 * (time.perf_counter() - started)

        timed.is_timed = True
        setattr(owner, name, timed)

    def measure(self, request: Callable[[], object]) -> Figures:
        self.figures.clear()
        started = time.perf_counter()
        request()
        self.figures["request ms"] = 1000 * (time.perf_counter() - started)
        return self.figures.copy()
