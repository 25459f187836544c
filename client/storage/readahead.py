"""Automatic read-ahead: fetches objects in batches before the application loads them.

An application that iterates over a list or a BTree, or renders a page, usually loads a record's references in
order. So when it loads the next reference of a recently read record, a scan (`_Scan`) starts and requests the
references after that one too. A scan descends into a fetched record if the application has followed references
from records of the same class. The replica follows such references itself, because a BTree bucket is referenced
only by the previous bucket. A scan continues with growing batches for as long as its objects are used. If they are
not used, later scans start with smaller batches, and eventually do not start at all.

In a long scan of a node on the same host, most records go into a scan buffer instead of the cache, because caching
a record costs as much as fetching it again. Records that are scanned a second time are cached.

References are found by matching byte patterns. A false match only causes a useless request.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Container, Iterable, Iterator, Mapping
from itertools import filterfalse, islice, takewhile
from operator import itemgetter
from typing import NamedTuple

from raftstorage.client.cache.memory import OVERHEAD_BYTES, CacheStatistics
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.records import OID_PATTERN
from raftstorage.proto.tids import previous_tid

from ..cache import RecordCache
from ..cluster import Call, Cluster

#: Maximum number of objects in a batch. Nodes do not accept more.
MAX_BATCH_OBJECTS = 1000
#: The size of a scan's first batch starts at the default and adapts, up to the maximum, to how much of the earlier
#: batches was used.
_MAX_INITIAL_WINDOW, _DEFAULT_INITIAL_WINDOW = 64, 8
#: A scan requests its next batch once the application has used this many objects of the latest batch, or half of
#: that batch. Requesting early hides the round trip.
_ADVANCE_AFTER_USED = 16
#: While the initial window is zero, one in every _PROBE_INTERVAL scans still starts, with _PROBE_WINDOW objects.
_PROBE_INTERVAL, _PROBE_WINDOW = 32, 4
#: Number of recently read records with references that are tracked for each thread.
_MAX_CURSORS = 6
#: How many bytes ahead a cursor searches for the next references, and how many references a load may skip.
_LOOKAHEAD_BYTES, _MAX_SKIPPED_REFERENCES = 4096, 8
#: A span that is too short to contain _MAX_SKIPPED_REFERENCES references.
_FAST_SEARCH_BYTES = 80
#: After an out-of-order load, a cursor searches its whole record if that has at most _MAX_SEEK_BYTES. It does so
#: for the first _SEEK_INTERVAL misses and then once per _SEEK_INTERVAL misses, because the search is slow and
#: random access tends to stay random.
_MAX_SEEK_BYTES, _SEEK_INTERVAL = 64 << 10, 16
#: Larger records get no cursor, because every thread would keep several of them in memory.
_MAX_CURSOR_BYTES = 1 << 20
#: A batch's unused objects stay in `expected` until _MAX_TRACKED_BATCHES later batches have been sent. Its usage
#: is evaluated after _EVALUATE_AFTER_BATCHES batches.
_MAX_TRACKED_BATCHES, _EVALUATE_AFTER_BATCHES = 64, 8
#: A batch is limited to _MAX_BATCH_BYTES, and to the cache size divided by _CACHE_SHARE_DIVISOR.
_MAX_BATCH_BYTES, _CACHE_SHARE_DIVISOR = 512 << 10, 50
#: How long a load waits for a batch in flight before it requests its object separately.
_BATCH_WAIT_SECONDS = 1.0
#: Maximum number of references that a scan examines to build one batch.
_MAX_REFERENCES_PER_STEP = 4 * MAX_BATCH_OBJECTS
#: Maximum number of classes that a scan descends into.
_MAX_SCAN_CLASSES = 32
#: Once a scan has fetched _LONG_SCAN_OBJECTS, its batches go into scan buffers. The first _CACHED_PER_BATCH
#: objects are still cached, because their use triggers the next batch. The latest _MAX_SCAN_BUFFERS buffers are
#: retained.
_LONG_SCAN_OBJECTS, _CACHED_PER_BATCH, _MAX_SCAN_BUFFERS = 2000, 64, 8

#: An object's data, its serial, and the serial of the next revision (empty if this revision is current).
RevisionData = tuple[bytes, bytes, bytes]


def _class_of(data: bytes) -> bytes:
    """Return the prefix of a record that names its class."""
    return data[: max(0, data.find(b"\n", data.find(b"\n", 0, 256) + 1, 256))]


class _Cursor:
    """A position among the references of a record that the application has read.

    `offset` is just after the reference that was loaded last. `followed` says whether any reference has been
    loaded. `misses` counts the loads since the last match that were not among the next references.
    """

    __slots__ = ("_next", "data", "followed", "misses", "offset")

    def __init__(self, data: bytes) -> None:
        self.data = data
        self.offset = 0
        self.followed = False
        self.misses = 0
        self._next: dict[bytes, int] | None = None

    def follow(self, oid: bytes) -> bool:
        """Advance past the reference to `oid` if it is among the next references. Return whether it was."""
        if self._next is None:
            close = self.data.find(b"\x08" + oid, self.offset, self.offset + _FAST_SEARCH_BYTES)
            if close >= 0:  # the common case, which avoids the regular expression
                self.offset, self.misses = close + 9, 0
                return True
            first = OID_PATTERN.search(self.data, self.offset, self.offset + _LOOKAHEAD_BYTES)
            if first is not None and first[1] == oid:
                self.offset, self.misses = first.end(), 0
                return True
            self._next = {}
            for match in islice(
                OID_PATTERN.finditer(self.data, self.offset, self.offset + _LOOKAHEAD_BYTES),
                _MAX_SKIPPED_REFERENCES + 1,
            ):
                self._next.setdefault(match[1], match.end())
        at = self._next.get(oid)
        if at is None:
            return False
        self.offset, self.misses, self._next = at, 0, None
        return True

    def seek(self, oid: bytes) -> None:
        """Move the cursor past the reference to `oid`, wherever in the record that reference is.

        The references after it may be loaded next.
        """
        self.misses += 1
        if len(self.data) > _MAX_SEEK_BYTES or (self.misses > _SEEK_INTERVAL and self.misses % _SEEK_INTERVAL):
            return
        at = self.data.find(oid)
        if at >= 0:
            self.offset, self._next = at + len(oid), None


def _unseen_references(data: bytes, at: int, seen: set[bytes]) -> Iterator[bytes]:
    """Lazily yield the oids that a record refers to after offset `at`.

    Each oid is skipped if it is in `seen` when the iterator reaches it.
    """
    return filterfalse(seen.__contains__, map(itemgetter(1), OID_PATTERN.finditer(data, at)))


class _ScanBuffer(NamedTuple):
    """Records of one batch that bypass the cache. They are valid as of tid `as_of` in rollback epoch `epoch`.

    `unused` holds the oids that the application has not loaded yet.
    """

    epoch: int
    as_of: bytes
    records: dict[bytes, RevisionData]
    unused: set[bytes]


class _Batch:
    """The objects requested in one round trip or, once the response is processed, the objects received.

    `unused` holds the oids that the application has not loaded yet, and `leaves` the oids whose records have no
    references. `arriving` is true while the event loop stores the records, until it sets `arrived`.
    """

    __slots__ = ("arrived", "arriving", "count", "leaves", "requested", "scan", "unused")

    def __init__(self, oids: Iterable[bytes], scan: _Scan | None) -> None:
        self.requested = list(oids)
        self.unused = set(self.requested)
        self.count = len(self.unused)
        self.leaves: Container[bytes] = ()
        self.scan = scan
        self.arriving = False
        self.arrived = threading.Event()

    def is_used(self) -> bool:
        """Return whether enough of this batch has been used for its scan to continue."""
        used = self.count - len(self.unused)
        return used >= _ADVANCE_AFTER_USED or 2 * used >= self.count

    def not_reached(self, received: Container[bytes]) -> set[bytes]:
        """Return the requested oids after the last one received.

        The replica filled the response before reaching them.
        """
        return set(takewhile(lambda oid: oid not in received, reversed(self.requested))) if received else set()


class _Scan:
    """One read-ahead traversal of the object graph.

    Attributes:
        agenda: Iterators over the references to visit next, and requested oids to descend into once they arrive.
        classes: The classes that the scan has descended into.
        retry_oids: Requested oids that the latest batch did not reach.
        seen: Oids that need not be examined again, including all received objects without references.
        buffered: The records of the latest batch that went into a scan buffer.
    """

    __slots__ = ("agenda", "before", "buffered", "classes", "fetched", "latest", "retry_oids", "seen", "window")

    def __init__(self, before: bytes, window: int, cursor: _Cursor) -> None:
        self.before = before
        self.fetched = 0
        self.buffered: Mapping[bytes, RevisionData] = {}
        self.window = window
        self.seen: set[bytes] = set()
        self.agenda: deque[Iterator[bytes] | bytes] = deque(
            [_unseen_references(cursor.data, cursor.offset, self.seen)]
        )
        self.classes = {_class_of(cursor.data)}
        self.retry_oids: set[bytes] = set()
        self.latest: _Batch | None = None


class _ThreadState(threading.local):
    """One thread's cursors into recently read records, most recent first."""

    def __init__(self) -> None:
        self.cursors: deque[_Cursor] = deque(maxlen=_MAX_CURSORS)


class ReadAhead:
    """Thread-safe read-ahead for one storage.

    `limit` is the maximum number of objects per batch. If it is 0, only explicit `prefetch` calls fetch objects.
    """

    def __init__(self, cluster: Cluster, cache: RecordCache, limit: int = MAX_BATCH_OBJECTS) -> None:
        self._cluster = cluster
        self._cache = cache
        self.max_objects = min(limit, MAX_BATCH_OBJECTS)
        #: The objects that are in flight or fetched, and that the application has not loaded yet.
        self.expected: dict[bytes, _Batch] = {}
        #: The scan buffers, most recent first.
        self.scan_buffers: tuple[_ScanBuffer, ...] = ()
        self._batches: deque[_Batch] = deque()
        #: Completed batches and their records, queued for `_process_completed`. The event loop must not take
        #: `_lock`, because a thread that holds it may be waiting for the loop.
        self._completed: deque[tuple[_Batch, dict[bytes, bytes], dict[bytes, RevisionData]]] = deque()
        self._lock = threading.Lock()
        self._thread = _ThreadState()
        self._followed_classes: set[bytes] = set()  # classes whose references the application has followed
        self._initial_window = min(_DEFAULT_INITIAL_WINDOW, limit)
        self._skipped_scans = 0
        self._record_bytes = 500.0  # moving average of the fetched records' size
        self._fetched = self._used = 0

    def stats(self) -> CacheStatistics:
        """Return the cache's statistics together with the read-ahead statistics."""
        with self._lock:
            self._process_completed()
        return self._cache.statistics()._replace(
            brought=self._fetched, brought_used=self._used, read_ahead=self._initial_window
        )

    # ---- notifications from the storage ----------------------------------------------------------------

    def on_cache_miss(self, oid: bytes, before: bytes) -> bool:
        """Handle a cache miss, which may start a scan.

        Returns True if the object was in flight and may be cached now.
        """
        batch = self.expected.get(oid)
        if batch is not None and not batch.arrived.is_set():
            if not batch.arrived.wait(_BATCH_WAIT_SECONDS):
                with self._lock:
                    # Stop expecting the batch, so that loads of its other objects do not wait too.
                    self._forget(batch)
            return True
        if self.max_objects and (self._completed or self._thread.cursors):
            with self._lock:
                if self._completed:
                    self._process_completed()
                cursor = self._follow(oid)
                if cursor is not None and (window := self._next_initial_window()):
                    scan = _Scan(before, window, cursor)
                    self._advance(scan)
                    scan.agenda.appendleft(oid)
        return False

    def on_load(self, data: bytes) -> None:
        """Track a record that the application has loaded. Call this only if read-ahead is enabled."""
        if len(data) <= _MAX_CURSOR_BYTES and OID_PATTERN.search(data) is not None:
            self._thread.cursors.appendleft(_Cursor(data))

    def on_expected_hit(self, oid: bytes, data: bytes) -> None:
        """Record a cache hit on a prefetched object.

        Once enough of the object's batch has been used, the scan that requested the batch prefetches more.
        """
        batch = self.expected.get(oid)
        # Wait until the batch is stored. Otherwise this cache hit would not be counted, and the scan would stop.
        if batch is not None and batch.arriving:
            batch.arrived.wait(_BATCH_WAIT_SECONDS)
        with self._lock:
            if self._completed:
                self._process_completed()
            batch = self.expected.pop(oid, None)
            if batch is None:
                return
            batch.unused.discard(oid)
            self._used += 1
            self._follow(oid)
            scan = batch.scan
            if scan is not None and batch is scan.latest and batch.is_used():
                scan.window = min(2 * scan.window, self.max_objects)
                # Yield the GIL, or the loop would not send the request until the current batch is used up.
                self._advance(scan, yields=True)
        if self.max_objects and oid not in batch.leaves:
            self.on_load(data)

    def load_buffered(self, oid: bytes, before: bytes) -> tuple[bytes, bytes, bytes | None] | None:
        """Look up a revision in the scan buffers.

        The result has the same form as that of `RecordCache.load_before`.
        """
        for epoch, as_of, records, unused in self.scan_buffers:
            if (found := records.get(oid)) is None or epoch != self._cluster.invalidations.accepted_epoch:
                continue
            data, serial, later = found[0], found[1], found[2] or None
            if serial < before <= (later or before) and self._cache.is_still_valid(oid, serial, later, as_of):
                if oid in unused:
                    unused.discard(oid)
                    self._used += 1
                self.on_load(data)
                return data, serial, later
        return None

    # ---- scans -----------------------------------------------------------------------------------------

    def _follow(self, oid: bytes) -> _Cursor | None:
        """Advance and return this thread's cursor whose next references include `oid`.

        Returns None if there is none.
        """
        cursors = self._thread.cursors
        for cursor in cursors:
            if cursor.follow(oid):
                if not cursor.followed:
                    cursor.followed = True
                    self._followed_classes.add(_class_of(cursor.data))
                if cursor is not cursors[0]:
                    cursors.remove(cursor)
                    cursors.appendleft(cursor)
                return cursor
        if cursors:
            cursors[0].seek(oid)
        return None

    def _next_initial_window(self) -> int:
        """Return the size of the next scan's first batch, or 0 to skip the scan."""
        if self._initial_window:
            return self._initial_window
        self._skipped_scans += 1
        return 0 if self._skipped_scans % _PROBE_INTERVAL else min(_PROBE_WINDOW, self.max_objects)

    def _advance(self, scan: _Scan, *, yields: bool = False) -> None:
        # Do not read ahead if no reachable replica has applied the scan's snapshot. This can happen without a
        # quorum; see `retry.load_flow`.
        if not self._cluster.is_applied(previous_tid(scan.before)):
            return
        limit = int(min(_MAX_BATCH_BYTES, self._cache.max_bytes / _CACHE_SHARE_DIVISOR) / self._record_bytes)
        limit = min(scan.window, limit)
        oids = self._next_oids(scan, limit)
        if oids:
            # Use larger batches if the node is on the same host, because serving each batch briefly takes the CPU
            # away from the application.
            follow = 2 * limit if scan.window == MAX_BATCH_OBJECTS and self._is_long(scan) else limit
            call = pb.LoadMany(oids=oids, before=scan.before, follow=follow, into=scan.classes)
            scan.latest = self._send(call, scan, yields=yields)

    def _is_long(self, scan: _Scan | None) -> bool:
        return scan is not None and scan.fetched >= _LONG_SCAN_OBJECTS and self._cluster.is_embedded

    def _next_oids(self, scan: _Scan, limit: int) -> list[bytes]:
        """Return up to `limit` oids for the scan's next batch."""
        agenda, seen = scan.agenda, scan.seen
        requested: list[bytes] = []
        later: list[bytes] = []
        for _ in range(_MAX_REFERENCES_PER_STEP):
            if not agenda or len(requested) >= limit:
                break
            item = agenda[0]
            if isinstance(item, bytes):
                agenda.popleft()
                oid = item
            elif (unseen := next(item, None)) is not None:
                seen.add(oid := unseen)
            else:
                agenda.popleft()
                continue
            found = scan.buffered.get(oid)
            data = self._cache.peek(oid, scan.before) if found is None else found[0]
            if data is not None:
                if OID_PATTERN.search(data) and (its_class := _class_of(data)) in self._followed_classes:
                    agenda.appendleft(_unseen_references(data, 0, seen))
                    if len(scan.classes) < _MAX_SCAN_CLASSES:
                        scan.classes.add(its_class)
            elif item is not oid or oid in scan.retry_oids:
                later.append(oid)
                if oid not in self.expected:
                    requested.append(oid)
        agenda.extendleft(reversed(later))
        return requested

    def _adapt_initial_window(self, batch: _Batch) -> None:
        """Grow or shrink the initial window of future scans, depending on how much of `batch` was used."""
        if batch.scan is None:
            return
        if 4 * len(batch.unused) > 3 * batch.count or not batch.count:
            self._initial_window //= 2
        elif 2 * len(batch.unused) <= batch.count:
            self._initial_window = min(
                _MAX_INITIAL_WINDOW, self.max_objects, max(_PROBE_WINDOW, 2 * self._initial_window)
            )

    # ---- batches ---------------------------------------------------------------------------------------

    def prefetch(self, oids: Iterable[bytes], before: bytes) -> None:
        """Request the latest revisions before tid `before` of up to 1,000 objects.

        Does nothing if the cache is too small for the objects.
        """
        if self._cache.max_bytes < self._record_bytes * _CACHE_SHARE_DIVISOR or not self._cluster.is_applied(
            previous_tid(before)
        ):
            return
        with self._lock:
            self._process_completed()
            self._send(pb.LoadMany(oids=oids, before=before), None)

    def _send(self, many: pb.LoadMany, scan: _Scan | None, *, yields: bool = False) -> _Batch:
        batch = _Batch(many.oids, scan)
        self.expected.update(dict.fromkeys(batch.unused, batch))
        self._batches.append(batch)
        if len(self._batches) >= _EVALUATE_AFTER_BATCHES:
            self._adapt_initial_window(self._batches[-_EVALUATE_AFTER_BATCHES])
        if len(self._batches) > _MAX_TRACKED_BATCHES:
            self._forget(self._batches.popleft())
        many.at_least = as_of = previous_tid(many.before)
        many.in_columns = True
        epoch = self._cluster.invalidations.accepted_epoch
        is_long = self._is_long(scan)

        def arrived(event: pb.Event | None) -> None:
            batch.arriving = True
            records = {} if event is None else records_by_oid(event.records)
            buffered: dict[bytes, RevisionData] = {}
            if (
                is_long and len(held := self._cache.filter_cached(records.keys())) < _CACHED_PER_BATCH / 2
            ):  # many cached records would indicate a repeated scan, which uses the cache
                first = list(islice(filterfalse(held.__contains__, records), _CACHED_PER_BATCH))
                buffered, records = records, {oid: records.pop(oid) for oid in first}
                self._add_scan_buffer(_ScanBuffer(epoch, as_of, buffered, set(buffered)))
            self._completed.append(
                (batch, store_in_cache(self._cache, records, as_of, requested=scan is None), buffered)
            )
            batch.arriving = False
            batch.arrived.set()

        self._cluster.read_async(Call("load_many", many), as_of, arrived, yields=yields)
        return batch

    def _add_scan_buffer(self, new: _ScanBuffer) -> None:
        """Add a scan buffer, and move the unused records of the evicted buffer into the cache. Runs on the loop.

        With many concurrent scans, those records are still needed.
        """
        for epoch, as_of, records, unused in self.scan_buffers[_MAX_SCAN_BUFFERS - 1 :]:
            if epoch == self._cluster.invalidations.accepted_epoch:
                store_in_cache(self._cache, {oid: records[oid] for oid in unused.copy()}, as_of)
        self.scan_buffers = (new, *self.scan_buffers[: _MAX_SCAN_BUFFERS - 1])

    def _process_completed(self) -> None:
        """Update the statistics and the scans with the batches that have completed. The caller holds the lock."""
        while self._completed:
            batch, received, buffered = self._completed.popleft()
            self._fetched += len(received) + len(buffered)
            if received:
                size = sum(map(len, received.values())) / len(received) + OVERHEAD_BYTES
                self._record_bytes += (size - self._record_bytes) / 4
            self._forget(batch)
            batch.unused, batch.count = set(received), len(received)
            if (scan := batch.scan) is not None:
                scan.fetched += len(received) + len(buffered)
                scan.retry_oids, scan.buffered = batch.not_reached({*received, *buffered}), buffered
                batch.leaves = plain = {oid for oid, data in received.items() if not OID_PATTERN.search(data)}
                into = tuple(self._followed_classes) if buffered else ()
                scan.seen.update(plain, [oid for oid, found in buffered.items() if not found[0].startswith(into)])
            if batch in self._batches:
                self.expected.update(dict.fromkeys(received, batch))

    def _forget(self, batch: _Batch) -> None:
        """Remove a batch's unused objects from `expected`."""
        for oid in batch.unused:
            if self.expected.get(oid) is batch:
                del self.expected[oid]


def records_by_oid(records: pb.Records) -> dict[bytes, RevisionData]:
    """Return a response's records by oid, in order. Supports both the columnar format and that of older nodes."""
    if records.records:
        return {one.oid: (one.record.data, one.record.serial, one.record.next_serial) for one in records.records}
    found = zip(records.data[:], records.serials[:], records.next_serials[:], strict=False)
    return dict(zip(records.oids[:], found, strict=False))


def store_in_cache(
    cache: RecordCache, records: Mapping[bytes, RevisionData], as_of: bytes, *, requested: bool = False
) -> dict[bytes, bytes]:
    """Store records that are valid as of tid `as_of` in the cache.

    Return the data of the newly stored ones, by oid.
    """
    return {
        oid: data
        for oid, (data, serial, next_serial) in records.items()
        if serial and cache.store(oid, data, serial, next_serial or None, as_of, requested)
    }
