"""An in-memory MVCC cache of records.

Each revision is stored either with its successor's serial or as the current revision. The cache has received all
invalidations up to the tid `invalidated_through`, in tid order, and before any transaction could read those
changes. "Current" means current as of that tid, so a lookup up to that tid needs only the cache entry.

When a replica reports a revision as current, that was true at the tid `as_of` that the request required the
replica to have applied. A later change may have replaced the revision, because the replica lagged or the
invalidation overtook the response. A revision is therefore stored as current only if the object has not changed
after `as_of`. To check this, the cache tracks recent changes. It has no record of changes up to the tid
`_tracked_after`.

The latest MAX_REVISIONS_PER_OBJECT revisions of each object are kept. Revisions removed by a pack stay cached
until they are evicted, because the snapshots that can read them have not changed. Eviction is size-based S3-FIFO
(Yang et al., "FIFO queues are all you need for cache eviction", SOSP 2023), so a lookup takes no lock and reorders
nothing.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Iterable, Iterator, KeysView, Sequence
from typing import NamedTuple

from raftstorage.proto.tids import MAX_TID, Z64
from raftstorage.proto.util.threads import shared_lock

DEFAULT_BYTES = 64 << 20
#: Approximate memory used by a cache entry, excluding its data.
OVERHEAD_BYTES = 350
#: Limits the revisions cached per object, so that a frequently changed object cannot fill the cache.
MAX_REVISIONS_PER_OBJECT = 32
#: The number of objects for which the tid of the latest change is tracked.
MAX_TRACKED_CHANGES = 20_000
#: The number of invalidations of cached objects that are kept for read-ahead.
MAX_OUTDATED = 4000
#: A record larger than the cache size divided by this number is not cached.
_MAX_RECORD_DIVISOR = 8
_SMALL_QUEUE_DIVISOR = 10  # 10% of the cache is for records that were used only once
_PREFETCH_QUEUE_DIVISOR = 20  # 5% of the cache is for prefetched records that have not been used yet
_MAX_USES = 3


class Revision(NamedTuple):
    """A cached revision of an object. `next_serial` is None if the revision is current."""

    data: bytes
    serial: bytes
    next_serial: bytes | None


#: Creates a named tuple in a third of the time that calling its class takes.
_new_tuple = tuple.__new__


class CacheStatistics(NamedTuple):
    """The cache's current size and its cumulative counters.

    The read-ahead code fills in the last three fields: the number of records prefetched (`brought`), how many of
    them were later used (`brought_used`), and the read-ahead window (`read_ahead`).
    """

    entries: int
    bytes: int
    hits: int
    misses: int
    evictions: int
    brought: int = 0
    brought_used: int = 0
    read_ahead: int = 0


class _Entry:
    """One cached revision, in a linked list of an object's revisions from latest to oldest.

    The list is linked through `older` because a tuple of revisions per object would double the work of Python's
    cyclic garbage collector. A removed entry keeps its `older` link, because a concurrent lookup may be at that
    entry.
    """

    __slots__ = ("data", "is_unlinked", "next_serial", "oid", "older", "serial", "size", "uses")

    def __init__(self, oid: bytes, data: bytes, serial: bytes, next_serial: bytes | None) -> None:
        self.oid = oid
        self.data = data
        self.serial = serial
        self.next_serial = next_serial
        self.size = len(data) + OVERHEAD_BYTES
        self.uses = 0
        self.older: _Entry | None = None
        self.is_unlinked = False  # true once lookups cannot reach the entry, though it is still queued


def _iter_revisions(entry: _Entry | None) -> Iterator[_Entry]:
    """Yield `entry` and then the object's older cached revisions."""
    while entry is not None:
        yield entry
        entry = entry.older


def _insert_revision(latest: _Entry, new: _Entry) -> _Entry | None:
    """Insert `new` into an object's list of revisions, and return the head of the list.

    Returns None if `new` was not inserted. If the revision is already cached as current, its `next_serial` is
    updated.
    """
    newer: _Entry | None = None
    older: _Entry | None = latest
    position = 0
    while older is not None and older.serial > new.serial:
        newer, older, position = older, older.older, position + 1
    if older is not None and older.serial == new.serial:
        if older.next_serial is None:
            older.next_serial = new.next_serial
        return None
    if new.next_serial is None and position:
        return None  # a newer revision is cached, so `new` is no longer current
    if position == MAX_REVISIONS_PER_OBJECT:
        return None
    new.older, last = older, new
    if newer is not None:
        newer.older = new
    for _ in range(position + 1, MAX_REVISIONS_PER_OBJECT):
        if last.older is None:
            break
        last = last.older
    if (excess := last.older) is not None:
        last.older, excess.is_unlinked = None, True
    return latest if position else new


class RecordCache:
    """A thread-safe cache of object revisions.

    `max_bytes` limits the size of the data plus per-entry overhead; 0 disables caching. `max_tracked_changes` is
    the number of objects whose latest change is tracked.
    """

    def __init__(self, max_bytes: int = DEFAULT_BYTES, max_tracked_changes: int = MAX_TRACKED_CHANGES) -> None:
        self.max_bytes = max_bytes
        self._max_tracked_changes = max_tracked_changes
        self._lock = shared_lock()
        self.is_locked = self._lock.locked
        self._entries: dict[bytes, _Entry] = {}  # oid -> latest cached revision
        self._small: deque[_Entry] = deque()
        self._main: deque[_Entry] = deque()
        self._prefetched: deque[_Entry] = deque()  # prefetched entries that have not been used yet
        self._small_bytes = self._prefetched_bytes = 0
        self._bytes = 0
        self._count = 0
        self._ghosts: OrderedDict[tuple[bytes, bytes], None] = OrderedDict()  # keys recently evicted from `_small`
        self._recent_changes: OrderedDict[bytes, bytes] = OrderedDict()  # oid -> its latest tid, in tid order
        self._outdated: deque[tuple[bytes, bytes]] = deque(maxlen=MAX_OUTDATED)  # (tid, oid), in tid order
        self._invalidated_through = self._tracked_after = Z64
        self._rolled_back: list[tuple[bytes, bytes]] = []  # The serials (low, high] that each rollback discarded.
        self._resumed_at = Z64  # A response as of an earlier tid may be from before the latest rollback.
        # The oids to write at the next save. None if all must be written, or if there is no cache file.
        self._dirty: set[bytes] | None = None
        self._hits = self._evictions = 0
        self.misses = 0  #: Includes loads that bypassed the cache.

    # ---- invalidation ----------------------------------------------------------------------------------

    @property
    def invalidated_through(self) -> bytes:
        """The tid up to which the cache has received all invalidations."""
        return self._invalidated_through

    def start(self, tid: bytes) -> None:
        """Set `invalidated_through` before the first `invalidate` call. Changes up to `tid` count as untracked."""
        with self._lock:
            self._invalidated_through = self._tracked_after = max(tid, self._invalidated_through)

    def roll_back(self, tid: bytes) -> None:
        """Handle a rollback of the cluster to `tid`.

        Clears the cache, and rejects late responses that refer to rolled-back serials.
        """
        with self._lock:
            self._remove_all()  # under the same lock, or a save could record the old revisions as current at `tid`
            self._rolled_back.append((tid, self._invalidated_through))
            self._recent_changes.clear()
            self._invalidated_through = self._tracked_after = self._resumed_at = tid

    def invalidate(self, tid: bytes, oids: Iterable[bytes]) -> None:
        """Record that transaction `tid` changed `oids`.

        Must be called in tid order, and before any snapshot that includes `tid` is read.
        """
        with self._lock:
            if self._tracked_after == MAX_TID:
                self._tracked_after = tid
            entries, changed = self._entries, self._recent_changes
            for oid in oids:
                changed[oid] = tid
                changed.move_to_end(oid)
                cached = entries.get(oid)
                if cached is not None:
                    self._outdated.append((tid, oid))
                    if self._dirty is not None:
                        self._mark_dirty(oid)
                    if cached.next_serial is None and cached.serial < tid:
                        cached.next_serial = tid
                if len(changed) > self._max_tracked_changes:
                    oldest = next(iter(changed))
                    self._tracked_after = max(self._tracked_after, changed[oldest])
                    # Delete the entry only after updating `_tracked_after`, in case an exception interrupts this
                    # method.
                    del changed[oldest]
            self._invalidated_through = max(self._invalidated_through, tid)

    def take_outdated(self, before: bytes, limit: int) -> list[bytes]:
        """Return up to `limit` objects that are outdated at tid `before`, in the order of their invalidations.

        Each invalidation is examined only once, so the cost does not depend on the number of calls.
        """
        found: dict[bytes, None] = {}
        with self._lock:
            outdated = self._outdated
            while outdated and outdated[0][0] < before and len(found) < limit:
                if self.is_outdated(oid := outdated.popleft()[1], before):
                    found[oid] = None
        return list(found)

    def is_outdated(self, oid: bytes, before: bytes) -> bool:
        """Return whether an object's latest cached revision was replaced before the tid `before`."""
        entry = self._entries.get(oid)
        return entry is not None and entry.next_serial is not None and entry.next_serial < before

    def unchanged_since(self, oid: bytes, as_of: bytes) -> bytes:
        """Return the earliest tid from which the object is known to be unchanged up to `as_of`."""
        with self._lock:
            if as_of > self._invalidated_through:
                return as_of
            return min(as_of, max(self._tracked_after, self._recent_changes.get(oid, Z64)))

    def is_tracking_since(self, as_of: bytes) -> bool:
        """Return whether all changes after `as_of` are tracked. If not, `store` rejects current revisions."""
        return as_of >= self._tracked_after

    def is_still_valid(self, oid: bytes, serial: bytes, next_serial: bytes | None, as_of: bytes) -> bool:
        """Return whether a revision that a replica reported at `as_of` is still valid at `invalidated_through`."""
        if self._tracked_after <= as_of == self._invalidated_through:
            return True
        with self._lock:
            return self._is_valid(oid, serial, next_serial, as_of)

    def _is_valid(self, oid: bytes, serial: bytes, next_serial: bytes | None, as_of: bytes) -> bool:
        if as_of < self._resumed_at:
            return False
        for after, until in self._rolled_back:
            if after < serial <= until or after < (next_serial or Z64) <= until:
                return False
        if next_serial is not None:
            return True
        newest = self._recent_changes.get(oid, Z64)
        return as_of >= self._tracked_after and (newest <= as_of or newest <= serial)

    # ---- lookups ---------------------------------------------------------------------------------------

    def load_before(self, oid: bytes, before: bytes) -> Revision | None:
        """Return the latest revision before the tid `before`, or None if it is not cached.

        `before` must be at most `invalidated_through` + 1.
        """
        entry = self._entries.get(oid)
        while entry is not None:
            if entry.serial < before:
                next_serial = entry.next_serial
                if next_serial is not None and next_serial < before:
                    break
                if entry.uses < _MAX_USES:
                    entry.uses += 1
                self._hits += 1
                return _new_tuple(Revision, (entry.data, entry.serial, next_serial))
            entry = entry.older
        self.misses += 1
        return None

    def load_serial(self, oid: bytes, serial: bytes) -> bytes | None:
        """Return the data of the revision with this serial, or None if it is not cached."""
        for entry in _iter_revisions(self._entries.get(oid)):
            if entry.serial == serial:
                if entry.uses < _MAX_USES:
                    entry.uses += 1
                self._hits += 1
                return entry.data
        self.misses += 1
        return None

    def peek(self, oid: bytes, before: bytes) -> bytes | None:
        """Return the data that `load_before` would find, without counting a hit or affecting eviction."""
        entry = self._entries.get(oid)
        while entry is not None:
            if entry.serial < before and (entry.next_serial is None or entry.next_serial >= before):
                return entry.data
            entry = entry.older
        return None

    def has(self, oid: bytes, before: bytes) -> bool:
        """Return whether `load_before` would find a revision."""
        return self.peek(oid, before) is not None

    def filter_cached(self, oids: KeysView[bytes]) -> set[bytes]:
        """Return the subset of `oids` for which any revision is cached."""
        return self._entries.keys() & oids

    # ---- storing and eviction --------------------------------------------------------------------------

    def store(
        self,
        oid: bytes,
        data: bytes,
        serial: bytes,
        next_serial: bytes | None,
        as_of: bytes,
        requested: bool = True,
    ) -> bool:
        """Add a revision to the cache.

        A `next_serial` of None means that the revision was current at `as_of`. Pass `requested=False` for a
        prefetched record. Returns False if the revision is already cached, is too large or may be stale.
        """
        if (len(data) + OVERHEAD_BYTES) * _MAX_RECORD_DIVISOR > self.max_bytes:
            return False
        with self._lock:
            if not self._is_valid(oid, serial, next_serial, as_of):
                return False
            cached = self._entries.get(oid)
            entry = _Entry(oid, data, serial, next_serial)
            first = entry if cached is None else _insert_revision(cached, entry)
            if first is None:
                return False
            if self._dirty is not None:
                self._mark_dirty(oid)
            self._entries[oid] = first
            self._bytes += entry.size
            self._count += 1
            if not requested:
                self._prefetched.append(entry)
                self._prefetched_bytes += entry.size
            elif self._ghosts and (oid, serial) in self._ghosts:
                del self._ghosts[oid, serial]
                self._main.append(entry)
            else:
                self._small.append(entry)
                self._small_bytes += entry.size
            while self._bytes > self.max_bytes:
                self._evict()
        return True

    def handle_missed_invalidations(self) -> None:
        """Handle a gap in the invalidations before the next `invalidate` call.

        Clears the cache, and stops trusting earlier responses that report a revision as current.
        """
        with self._lock:
            self._tracked_after = MAX_TID
        self.clear()  # clear last, so that a concurrent `store` is either rejected or cleared

    def clear(self) -> None:
        """Remove all cached revisions, but keep the record of recent changes."""
        with self._lock:
            self._remove_all()

    def _remove_all(self) -> None:
        self._entries.clear()
        self._prefetched.clear()
        self._small.clear()
        self._main.clear()
        self._ghosts.clear()
        self._outdated.clear()
        self._prefetched_bytes = self._small_bytes = self._bytes = self._count = 0
        self._dirty = None

    def _evict(self) -> None:
        """Evict the entry at the head of one queue, or requeue the entry if it has been used."""
        if self._prefetched and (
            self._prefetched_bytes * _PREFETCH_QUEUE_DIVISOR > self.max_bytes or not (self._small or self._main)
        ):
            entry = self._prefetched.popleft()
            self._prefetched_bytes -= entry.size
            if entry.uses and not entry.is_unlinked:
                entry.uses -= 1
                self._small.append(entry)
                self._small_bytes += entry.size
                return
        elif self._small and (self._small_bytes * _SMALL_QUEUE_DIVISOR > self.max_bytes or not self._main):
            entry = self._small.popleft()
            self._small_bytes -= entry.size
            if entry.uses and not entry.is_unlinked:
                entry.uses = 0
                self._main.append(entry)
                return
            if not entry.is_unlinked:
                self._ghosts[entry.oid, entry.serial] = None
                if len(self._ghosts) > max(1000, self._count):
                    self._ghosts.popitem(last=False)
        else:
            entry = self._main.popleft()
            if entry.uses and not entry.is_unlinked:
                entry.uses -= 1
                self._main.append(entry)
                return
        self._drop(entry)
        self._evictions += 1

    def _drop(self, entry: _Entry) -> None:
        if not entry.is_unlinked:
            if self._dirty is not None:
                self._mark_dirty(entry.oid)
            latest = self._entries[entry.oid]
            if latest is not entry:
                next(each for each in _iter_revisions(latest) if each.older is entry).older = entry.older
            elif entry.older is None:
                del self._entries[entry.oid]
            else:
                self._entries[entry.oid] = entry.older
        self._bytes -= entry.size
        self._count -= 1

    # ---- statistics and iteration ----------------------------------------------------------------------

    def statistics(self) -> CacheStatistics:
        """Return the cache statistics. Hits and misses are counted without a lock, so they may be slightly low."""
        return CacheStatistics(self._count, self._bytes, self._hits, self.misses, self._evictions)

    def wait_until_unlocked(self, timeout: float) -> bool:
        """Wait until no update is in progress. Returns False after `timeout` seconds."""
        if is_acquired := self._lock.acquire(timeout=timeout):
            self._lock.release()
        return is_acquired

    def __iter__(self) -> Iterator[bytes]:
        return iter(list(self._entries))

    # ---- support for the cache file -------------------------------------------------------------------

    def _mark_dirty(self, oid: bytes) -> None:
        """Mark an object for the next save, because its current revision was added, replaced or evicted."""
        if self._dirty is not None:
            self._dirty.add(oid)
            if len(self._dirty) > self._count + self._max_tracked_changes:
                self._dirty = None  # a full save is now cheaper than an incremental save

    def is_dirty(self) -> bool:
        """Return whether any current revision may have changed since the last call of `take_dirty`."""
        return self._dirty is None or bool(self._dirty)

    def take_dirty(self) -> tuple[bytes, set[bytes] | None]:
        """Return `invalidated_through` and the oids whose current revision may have changed since the last call.

        Returns None instead of the set of oids if any object may have changed.
        """
        with self._lock:
            dirty, self._dirty = self._dirty, set()
            return self._invalidated_through, dirty

    def current_at(self, oid: bytes, tid: bytes) -> Revision | None:
        """Return the revision that was current at `tid`, or None if it is not cached. Does not affect eviction."""
        for entry in _iter_revisions(self._entries.get(oid)):
            if entry.serial <= tid:
                next_serial = entry.next_serial
                ended = next_serial is not None and next_serial <= tid
                return None if ended else Revision(entry.data, entry.serial, None)
        return None

    def oids_by_usage(self) -> list[bytes]:
        """Return the oids that have a current revision, least used first. Blocks cache updates while it runs."""
        with self._lock:
            queues = (self._small, self._main)
            return [entry.oid for queue in queues for entry in queue if entry.next_serial is None]

    def restore(self, tid: bytes, contents: Sequence[tuple[bytes, Revision]]) -> None:
        """Fill an empty cache with revisions that were current at `tid`. Invalidations must resume after `tid`."""
        self.start(tid)
        for oid, (data, serial, next_serial) in contents:
            self.store(oid, data, serial, next_serial, tid)
        self._dirty = {oid for oid, _ in contents if oid not in self._entries}
