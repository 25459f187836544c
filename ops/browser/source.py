"""Database access for the browser: records (read without their classes), histories, transactions and blobs.

Records do not say which objects refer to them. `ReferenceIndex` therefore scans all objects once in a background
thread, and then follows the changes.
"""

from __future__ import annotations

import tempfile
import threading
from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from functools import cached_property, partial
from itertools import islice
from pathlib import Path
from typing import Any

from raftstorage.client.backup.storage import SCHEME, BackupStorage, find_blob_size
from raftstorage.client.objects.change_feed import ChangeFeed, ChangesLost, ReachabilityGraph
from raftstorage.client.objects.opening import MEMORY_LOCATION, open_storage
from raftstorage.client.objects.records.kinds import is_index_record
from raftstorage.client.storage.features import StorageFeatures
from raftstorage.client.storage.history.snapshot_reader import SnapshotReader
from raftstorage.client.zodb import POSException
from raftstorage.ops.connect.clusters import open_or_connect
from raftstorage.ops.connect.storages import require_scheme
from raftstorage.ops.inspection.log import TransactionFilter, latest_transactions, revisions_of
from raftstorage.ops.inspection.packs import explain_packed_state
from raftstorage.ops.inspection.pickle_reader import RecordSummary, Reference, summarize
from raftstorage.proto.tids import MAX_TID, Z64, format_tid_time, next_tid

#: Limits of the cache of parsed records: their number, and their total pickled size. A parsed record takes about
#: ten times as much memory as its pickle. The most recent record is always cached.
_MAX_CACHED_RECORDS, _MAX_CACHED_BYTES = 2000, 8 << 20
#: In a database with more objects, only a page of references builds the reference index.
_MAX_AUTO_SCAN_OBJECTS = 20_000

BLOB_CLASS = "ZODB.blob.Blob"


class NotFound(Exception):
    """The requested object, transaction or blob does not exist. The message is shown to the user."""


@dataclass(frozen=True)
class Revision:
    """One revision of an object. `serial` is the tid that wrote it, and `next` is the tid that replaced it."""

    oid: bytes
    size: int
    serial: bytes
    next: bytes | None
    _read: Callable[[], RecordSummary]

    @cached_property
    def record(self) -> RecordSummary:
        return self._read()


@contextmanager
def open_read_only(location: str, wait_timeout: float) -> Iterator[Any]:
    """Open a storage read-only. `location` accepts the same forms as in `raftstorage shell`."""
    if location.startswith(MEMORY_LOCATION):
        raise ValueError(f"cannot browse {location}: an in-memory database is empty each time it is opened")
    require_scheme(location)
    if location.startswith(SCHEME):
        with closing(open_storage(location, {})) as storage:
            yield storage
        return
    with tempfile.TemporaryDirectory(prefix="raftstorage-blobs-") as blobs:
        options: dict[str, Any] = {"read_only": True, "wait_timeout": wait_timeout, "blob_dir": blobs}
        open_there = partial(open_storage, options=options | {"warm_start": False})
        storage = open_there(location) if "://" in location else open_or_connect(location, open_there)
        with closing(storage):
            yield storage


class Source:
    """Reads records, histories and transactions from a storage, and caches parsed records. Thread-safe."""

    def __init__(self, storage: Any) -> None:
        self.storage = storage
        self._features = StorageFeatures.detect(storage)
        self.name: str = storage.getName()
        self._cache: OrderedDict[tuple[bytes, bytes], tuple[RecordSummary, int]] = OrderedDict()
        self._cached_bytes = 0
        self._lock = threading.Lock()

    def latest_tid(self) -> bytes:
        """Return the tid of the latest transaction."""
        if self._features.has_sync:
            self.storage.sync()
        last: bytes = self.storage.lastTransaction()
        return last

    def clear_cache(self) -> None:
        """Forget the loaded records. A client's cache keeps what a pack removes, and a page must not show that."""
        if (cache := getattr(self.storage, "cache", None)) is not None:
            cache.clear()

    def require_state(self, at: bytes) -> None:
        """Raise NotFound if a pack has removed the state as of the tid `at`."""
        if reason := explain_packed_state(self.storage, at):
            if isinstance(self.storage, BackupStorage):
                reason += (
                    " or pruned. If `raftstorage backup list` shows this time, open it with "
                    f"`raftstorage browse 'backup:LOCATION?at={format_tid_time(at)}'`"
                )
            raise NotFound(f"Not available: {reason}.")

    # ---- objects -----------------------------------------------------------------------------------------

    def find(self, oid: bytes, at: bytes) -> Revision | None:
        """Return an object's revision as of transaction `at`, or None if it did not exist or has been packed."""
        return self.find_before(oid, next_tid(at))

    def find_before(self, oid: bytes, tid: bytes) -> Revision | None:
        """Return the revision of an object that was current just before transaction `tid`, or None."""
        try:
            found = self.storage.loadBefore(oid, tid)
        except POSException.POSKeyError:
            return None
        if found is None:
            return None
        data, serial, following = found
        return Revision(oid, len(data), serial, following, partial(self._parse_record, oid, serial, data))

    def _parse_record(self, oid: bytes, serial: bytes, data: bytes) -> RecordSummary:
        key = oid, serial
        with self._lock:
            if key in self._cache:
                self._cache.move_to_end(key)
                return self._cache[key][0]
        record = summarize(data)
        with self._lock:
            if key not in self._cache:
                self._cache[key] = record, len(data)
                self._cached_bytes += len(data)
            while len(self._cache) > 1 and (
                len(self._cache) > _MAX_CACHED_RECORDS or self._cached_bytes > _MAX_CACHED_BYTES
            ):
                _, (_, size) = self._cache.popitem(last=False)
                self._cached_bytes -= size
        return record

    def prefetch(self, references: Iterable[Reference], at: bytes) -> None:
        """Prefetch the referenced objects, if the storage supports prefetching."""
        if self._features.has_prefetch:
            oids = (bytes.fromhex(each.oid) for each in references if not each.database)
            self.storage.prefetch(oids, next_tid(at))

    def revisions(self, oid: bytes, first: int, count: int) -> list[Any]:
        """Return up to `count` transactions that changed an object, latest first, starting at index `first`.

        Raises NotFound if the object does not exist.
        """
        try:
            return list(revisions_of(self.storage, oid, first + count))[first:]
        except POSException.POSKeyError:
            raise NotFound(f"object {oid.hex()} never existed, or was removed by a pack") from None

    def blob(self, oid: bytes, serial: bytes) -> Path:
        """Return the path of a blob's file. Raises NotFound if the blob does not exist."""
        try:
            return Path(self.storage.loadBlob(oid, serial))
        except POSException.POSKeyError:
            raise NotFound(f"there is no blob {oid.hex()} in transaction {serial.hex()}") from None

    def blob_size(self, oid: bytes, serial: bytes) -> int | None:
        """Return a blob's size in bytes without downloading it, or None if the revision has no blob."""
        if isinstance(self.storage, BackupStorage):
            return find_blob_size(self.storage, oid, serial)
        found = SnapshotReader(self.storage.cluster, serial).blob_info(oid, serial)
        return None if found is None else found[0]

    # ---- transactions ------------------------------------------------------------------------------------

    def transactions(self, until: bytes, count: int, user: str = "") -> list[Any]:
        """Return the latest `count` transactions up to `until`, latest first, without their records."""
        criteria = TransactionFilter(user, until=min(until, MAX_TID), ignores_case=True)
        return list(latest_transactions(self.storage, criteria, count))

    def has_transaction(self, tid: bytes) -> bool:
        return tid != Z64 and next(iter(self.storage.iterator(tid, tid)), None) is not None

    def get_transaction(self, tid: bytes) -> Any:
        """Return a transaction, which yields its records. Raises NotFound if it does not exist."""
        found = next(iter(self.storage.iterator(tid, tid)), None) if tid != Z64 else None
        if found is None:
            raise NotFound(f"there is no transaction {tid.hex()}; a pack may have removed it")
        return found

    def list_written(self, transaction: Any, first: int, count: int) -> list[str]:
        """Return the hexadecimal oids of up to `count` of a transaction's records, starting at index `first`.

        A collection's indexes are skipped, but not its members.
        """
        records = (each for each in transaction if not is_index_record(each.data) or _is_member_node(each.data))
        return [each.oid.hex() for each in islice(records, first, first + count)]


class RecordReader:
    """Reads the records as of transaction `at`."""

    def __init__(self, source: Source, at: bytes) -> None:
        self.source, self.at = source, at

    def find(self, oid: bytes | str) -> Revision | None:
        """Return an object's revision, or None if it does not exist. `oid` may also be a hex string."""
        return self.source.find(bytes.fromhex(oid) if isinstance(oid, str) else oid, self.at)

    def load_node(self, reference: Reference) -> Revision:
        """Return a node of a BTree. Raises NotFound if it is missing or unreadable, since it may hold any keys."""
        node = self.find(reference.oid)
        if node is None:
            self.source.require_state(self.at)
        if node is None or node.record.problem:
            problem = "does not exist" if node is None else "is unreadable"
            raise NotFound(f"Not available: the BTree's node 0x{int(reference.oid, 16):x} {problem}.")
        return node


def _is_member_node(data: bytes) -> bool:
    return summarize(data).class_name.endswith((".Members", ".MemberLeaf"))


class _CountingStorage:
    """A storage wrapper that counts loads."""

    def __init__(self, storage: Any) -> None:
        self._storage = storage
        self.loads = 0

    def loadBefore(self, oid: bytes, tid: bytes) -> Any:  # noqa: N802
        self.loads += 1
        return self._storage.loadBefore(oid, tid)

    def __len__(self) -> int:
        return len(self._storage)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._storage, name)


class ReferenceIndex:
    """Finds the objects that refer to an object. The index is built on first use. Thread-safe."""

    def __init__(self, storage: Any) -> None:
        self._storage = _CountingStorage(storage)
        self._lock = threading.Lock()
        self._reader: threading.Thread | None = None
        self._graph: ReachabilityGraph | None = None
        self._tid = b""  # the last transaction applied to `_graph`
        self._error: Exception | None = None

    @property
    def loads(self) -> int:
        """The number of objects scanned so far."""
        return self._storage.loads

    def graph(self) -> ReachabilityGraph | None:
        """Return the up-to-date reference graph, or None while it is being built.

        If the last attempt to build the graph failed, this raises that error.
        """
        with self._lock:
            if self._reader is not None and self._reader.is_alive():
                return None
            error, self._error = self._error, None
            if error is not None:
                raise error
            if self._graph is not None:
                self._update_graph(self._graph)
            if self._graph is None:
                self._storage.loads = 0
                self._reader = threading.Thread(target=self._build_graph, name="references", daemon=True)
                self._reader.start()
                self._reader.join(0.5)  # long enough to scan a small database
                return None if self._reader.is_alive() else self._graph
            return self._graph

    def graph_if_cheap(self) -> ReachabilityGraph | None:
        """Return the up-to-date reference graph if it is built already or the database is small, or else None."""
        is_cheap = self._graph is not None or len(self._storage) <= _MAX_AUTO_SCAN_OBJECTS
        try:
            return self.graph() if is_cheap else None
        except (POSException.POSError, ValueError):  # the page of references reports the error
            return None

    def _build_graph(self) -> None:
        tid = self._storage.lastTransaction()
        try:
            self._graph = ReachabilityGraph(self._storage, tid)
        except Exception as error:
            self._error = error
        self._tid = tid

    def _update_graph(self, graph: ReachabilityGraph) -> None:
        self._graph = None  # restored below if the update succeeds
        try:
            for change in ChangeFeed(self._storage, self._tid, is_tid=True, waits=False):
                graph.apply_transaction(change.tid, change.changed)
                self._tid = change.tid
        except ChangesLost:
            return
        self._graph = graph
