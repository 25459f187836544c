"""Delivery of a storage's invalidations to its cache, its oid allocator and its database."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from raftstorage.client.cache import RecordCache
from raftstorage.client.cluster.snapshots.invalidations import InvalidationQueue
from raftstorage.client.storage.oids import OidAllocator


class Notifier:
    """Passes on the invalidations and rollbacks that `storage` receives."""

    def __init__(self, storage: object) -> None:
        self._storage = storage
        self.wrapper: Any = None  # the database or storage wrapper that was passed to `registerDB`

    def subscribe(self, invalidations: InvalidationQueue, cache: RecordCache, oids: OidAllocator) -> None:
        """Install the invalidation callbacks. The cache is notified first, and then the registered database."""
        notify_cache = invalidations.on_change

        def changed(tid: bytes, changed_oids: Sequence[bytes]) -> None:
            # A changed oid may lie in the part of this client's oid range that is not allocated yet.
            if changed_oids and max(changed_oids) >= oids.next.to_bytes(8):
                oids.skip_restored(changed_oids)
            notify_cache(tid, changed_oids)

        def missed() -> None:
            cache.handle_missed_invalidations()
            self.invalidate_all()

        def roll_back(tid: bytes) -> None:
            cache.roll_back(tid)
            oids.discard_range()
            self.invalidate_all()
            # Notify the database of `tid`, because it starts new snapshots at the last tid that it was notified
            # of.
            notify_database(tid, ())

        def notify_database(tid: bytes, changed_oids: Sequence[bytes]) -> None:
            if self.wrapper is not None:
                # a ZEO server pickles the list
                self._call_wrapper(self.wrapper.invalidate, tid, list(changed_oids))

        with invalidations.lock:
            invalidations.on_change, invalidations.on_missed, invalidations.sink = changed, missed, notify_database
            invalidations.on_rollback = roll_back

    def invalidate_all(self) -> None:
        """Make the database's connections drop all loaded objects when their next transaction begins."""
        invalidate = getattr(self.wrapper, "invalidateCache", None)
        if invalidate is not None:
            self._call_wrapper(invalidate)

    def _call_wrapper(self, method: Callable[..., object], *args: object) -> None:
        try:
            method(*args)
        except AttributeError as error:
            # A wrapper such as zc.zlibstorage that has no database yet forwards the lookup of `db` to the
            # storage.
            if error.name != "db" or error.obj not in (self._storage, self.wrapper):
                raise
