"""Opens a cluster together with its record cache, which can be saved to a file and restored from it."""

from __future__ import annotations

import atexit
import logging
import os
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from raftstorage.client.cache import RecordCache
from raftstorage.client.cluster import Call, Cluster
from raftstorage.client.errors import (
    CacheResumeFailed,
    ClientDisconnected,
    DataCorrupt,
    RequestRefused,
    WrongCluster,
)
from raftstorage.client.zodb import POSException
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.tids import Z64, next_tid
from raftstorage.proto.util.forks import identify_process

if TYPE_CHECKING:
    from raftstorage.client.cache.disk import CacheFile

log = logging.getLogger(__name__)

#: Interval at which changes of the cache are saved. It is short, because a process that SIGTERM ends, such as
#: Zope, runs no code at exit.
SAVE_INTERVAL_SECONDS = 5.0
#: The interval grows to MAX_SAVE_INTERVAL_SECONDS so that saving takes at most MAX_SAVE_CPU_SHARE of a core.
MAX_SAVE_INTERVAL_SECONDS, MAX_SAVE_CPU_SHARE = 120.0, 0.02


class CachedCluster(NamedTuple):
    cluster: Cluster
    cache: RecordCache
    saver: CacheSaver | None

    def close(self) -> None:
        """Close the cluster, and save the cache if it has a file. Idempotent."""
        try:
            self.cluster.close()
        finally:
            if self.saver is not None:
                self.saver.close()


def open_cached(
    make: Callable[[], Cluster], max_bytes: int, path: str | os.PathLike[str] | None, timeout: float
) -> CachedCluster:
    """Open the cluster that `make` returns, with a cache of `max_bytes` that is saved to `path`.

    The saved records are reused if they belong to the cluster's timeline and are not newer than its replicas. The
    cluster then sends the invalidations of all transactions since the file was written.
    """
    file = None if path is None else _open_cache_file(Path(path))
    try:
        if file is not None and (resumed := _open_with_saved_cache(make, max_bytes, file, timeout)):
            cluster, cache = resumed
        else:
            cluster, cache = make(), RecordCache(max_bytes)
            _subscribe_cache(cluster, cache)
            cluster.open(timeout=timeout)
            cache.start(cluster.invalidations.last)
    except BaseException:
        if file is not None:
            file.close()
        raise
    return CachedCluster(cluster, cache, None if file is None else CacheSaver(file, cache, cluster))


def _open_cache_file(path: Path) -> CacheFile | None:
    try:
        from raftstorage.client.cache.disk import CacheFile
    except ModuleNotFoundError as error:
        if error.name != "fcntl":
            raise
        raise POSException.Unsupported("a persistent cache needs a POSIX system") from error
    return CacheFile.open(path)


def _subscribe_cache(cluster: Cluster, cache: RecordCache) -> None:
    cluster.metrics.watch_cache(cache.statistics)  # a storage that cannot connect reports the outage too
    cluster.invalidations.on_change = cache.invalidate
    cluster.invalidations.on_missed = cache.handle_missed_invalidations
    cluster.invalidations.on_rollback = cache.roll_back


def _open_with_saved_cache(
    make: Callable[[], Cluster], max_bytes: int, file: CacheFile, timeout: float
) -> tuple[Cluster, RecordCache] | None:
    """Open the cluster with the cache restored from `file`. Returns None if the file cannot be used."""
    cache = RecordCache(max_bytes)
    origin = file.load(cache)
    if origin is None:
        return None
    cluster = make()
    _subscribe_cache(cluster, cache)
    try:
        cluster.open(timeout=timeout, since=origin.tid, timeline_id=origin.timeline, epoch=file.epoch)
        if cluster.database_id != origin.database_id:
            raise CacheResumeFailed("the file belongs to another cluster")
        if not _has_transaction(cluster, origin.tid):
            raise CacheResumeFailed("the cluster was rolled back and has diverged since the file was written")
    except (CacheResumeFailed, RequestRefused, DataCorrupt, ClientDisconnected, WrongCluster) as error:
        cluster.close()
        if not cluster.database_id and not isinstance(error, WrongCluster):
            raise  # no node was reachable, so the file may still be valid
        log.warning("discarding the persistent cache: %s", error)
        return None
    return cluster, cache


def _has_transaction(cluster: Cluster, tid: bytes) -> bool:
    """Return whether the cluster has transaction `tid`, or has been packed past it."""
    call = Call("transaction_log", pb.TransactionLog(before=next_tid(tid), count=1, at_least=tid))
    heads = cluster.read(call, tid).headers
    return tid <= max(heads.packed, Z64) or [each.tid for each in heads.transactions] == [tid]


class CacheSaver:
    """Saves a cache to its file while it changes, and once more on close or at exit."""

    def __init__(self, file: CacheFile, cache: RecordCache, cluster: Cluster) -> None:
        self._file = file
        self._cache = cache
        self._cluster = cluster
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._run, name="raftstorage-cache", daemon=True)
        self._thread.start()
        self._process = identify_process()
        atexit.register(self.close)

    def close(self) -> None:
        """Save the cache and close the file. Does nothing the second time, or in a forked child."""
        if not self._closed.is_set() and self._process == identify_process():
            self._closed.set()
            atexit.unregister(self.close)
            self._thread.join()
            try:
                self._file.save(self._cache, *self._describe_origin(), final=True)
            finally:
                self._file.close()

    def _describe_origin(self) -> tuple[str, str, Callable[[bytes], bytes]]:
        return self._cluster.database_id, self._cluster.timeline_id, self._cluster.describe_epoch

    def _run(self) -> None:
        written, interval = self._cache.invalidated_through, SAVE_INTERVAL_SECONDS
        is_saved = True
        while not self._closed.wait(min(interval, MAX_SAVE_INTERVAL_SECONDS)):
            started = time.thread_time()
            if not is_saved or self._cache.is_dirty() or self._cache.invalidated_through != written:
                written = self._cache.invalidated_through
                is_saved = self._file.save(self._cache, *self._describe_origin())
            pause = (time.thread_time() - started) / MAX_SAVE_CPU_SHARE if is_saved else MAX_SAVE_INTERVAL_SECONDS
            interval = max(SAVE_INTERVAL_SECONDS, pause)
