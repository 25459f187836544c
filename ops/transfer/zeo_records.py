"""Checks that a ZEO server sends all records of each transaction, before that transaction is copied.

FileStorage's iterator ends a transaction without an error at a corrupt record header. Two facts do not come from
that iterator: the transaction's size in the undo log, and the revisions that the server finds in its index.
A matching size shows that a transaction is complete. Only the index can prove the opposite, because a storage
wrapper in the server changes the sizes of records.
"""

from __future__ import annotations

import base64
import struct
from array import array
from collections import defaultdict
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

from raftstorage.client.storage.commit.tpc import as_bytes, extension_bytes
from raftstorage.ops.output.errors import CommandError
from raftstorage.ops.output.progress import track_bytes
from raftstorage.proto.tids import MAX_TID, Z64, next_tid
from raftstorage.proto.util.text import format_count
from ZODB.FileStorage.format import DATA_HDR_LEN, TRANS_HDR_LEN
from ZODB.POSException import POSKeyError
from ZODB.TimeStamp import TimeStamp
from ZODB.utils import p64, u64

from .endpoints import Endpoint
from .transactions import TransactionProxy

PLAIN_PATH_ADVICE = (
    "If its Data.fs is corrupt, import that file by its plain path, which skips and reports the damage"
)
#: The server builds a page of the undo log in memory, but reads all newer transactions again for each page.
MIN_UNDO_PAGE_ENTRIES, MAX_UNDO_PAGE_ENTRIES = 20, 200_000
_BACK_POINTER_BYTES = 8


def find_zeo_client(storage: Any) -> Any:
    """Return the ZEO client that the storage is or wraps, if its server may have a FileStorage. Otherwise None."""
    method: Any = getattr(storage, "server_status", None)
    if not getattr(method, "__module__", "").startswith("ZEO."):
        return None
    client = method.__self__
    # RelStorage's `record_iternext` returns a cursor, and a server that fails to pickle it breaks the connection.
    has_relstorage = any(module.startswith("relstorage.") for module, _ in _list_interfaces(client))
    return client if client.supportsUndo() and not has_relstorage else None


def _list_interfaces(client: Any) -> list[tuple[str, str]]:
    """Return the module and the name of each interface of the server's storage."""
    return list(getattr(client, "_info", {}).get("interfaces", ()))


def read_undo_log(client: Any) -> Iterator[tuple[bytes, int]]:
    """Yield the tid and the size (0 if unknown) of each transaction since the last pack, newest first."""
    first, count, previous = 0, MIN_UNDO_PAGE_ENTRIES, MAX_TID
    while page := client.undoLog(first, -count):
        for entry in page:
            with suppress(TypeError, ValueError):  # a transaction's extension can override any key
                tid, size = base64.b64decode(entry["id"]), entry.get("size")
                # New commits shift the pages, so that entries repeat.
                if TimeStamp(tid).timeTime() == entry["time"] and tid < previous:
                    previous = tid
                    yield tid, size if isinstance(size, int) and 0 < size < 1 << 63 else 0
        first, count = first + count, min(8 * count, MAX_UNDO_PAGE_ENTRIES)


def require_all_records(
    endpoint: Endpoint, transactions: Iterator[Any], start: bytes, notes: list[str]
) -> Iterator[Any]:
    """Yield the endpoint's `transactions`, which begin at `start`. Adds to `notes` what could not be checked.

    Raises CommandError instead of yielding a transaction whose records a ZEO server has omitted.
    """
    unchecked = ""
    if (client := find_zeo_client(endpoint.storage)) is None:
        yield from transactions
        if any(find_zeo_client(each.storage) is not None for each in endpoint.kind.layers):
            unchecked = "records to the DemoStorage"
    else:
        check, count = _RecordCheck(endpoint, client, start), 0
        for transaction in map(_FetchedTransaction, transactions):
            count += not check.confirm_complete(transaction)
            yield transaction
        if count:
            what = "old revisions and deletions" if check.has_read_index else "records"
            unchecked = f"{what} of {format_count(count, 'transaction')}"
    note = (
        f"could not check that the ZEO server of {endpoint.name} has sent all {unchecked}. It omits records "
        "after a corrupt record header. To rule that out, run `python -m ZODB.scripts.fstest` on its Data.fs"
    )
    if unchecked and note not in notes:
        notes.append(note)


class _FetchedTransaction(TransactionProxy):
    """Keeps a transaction's records, because each iteration would cost a round trip per record."""

    def __init__(self, transaction: Any) -> None:
        super().__init__(transaction)
        self._records = list(transaction)

    def __iter__(self) -> Iterator[Any]:
        return iter(self._records)


class _Revisions:
    """Maps tids to oids, with about 16 bytes per revision. Look up the tids in increasing order."""

    def __init__(self) -> None:
        self._by_minute: defaultdict[bytes, bytearray] = defaultdict(bytearray)
        self._by_tid: defaultdict[bytes, list[bytes]] = defaultdict(list)

    def add(self, tid: bytes, oid: bytes) -> None:
        self._by_minute[tid[:4]] += tid + oid

    def pop_oids(self, tid: bytes) -> set[bytes]:
        for each, oid in struct.iter_unpack("8s8s", self._by_minute.pop(tid[:4], b"")):
            self._by_tid[each].append(oid)
        return set(self._by_tid.pop(tid, ()))


class _RecordCheck:
    """Checks the transactions of one iteration, in order.

    Reading the index costs a round trip per object, so it waits for the first transaction whose size does not
    show that it is complete.
    """

    def __init__(self, endpoint: Endpoint, client: Any, start: bytes) -> None:
        self._name = endpoint.name
        self._client = client
        self._may_have_been_refused = start > next_tid(Z64)  # applies to the first transaction of a resumed copy
        self._is_wrapped = client is not endpoint.storage
        self._unwrapped: Iterator[Any] | None = None
        self._expects_exact_sizes = True
        self._revisions: _Revisions | None = None
        self.has_read_index = False
        self._tids, self._sizes = array("Q"), array("Q")  # newest first
        self._has_undo_log = False
        with suppress(Exception):  # a pack is running, or the file is corrupt
            for tid, size in read_undo_log(client):
                if tid < start:
                    break
                self._tids.append(u64(tid))
                self._sizes.append(size)
            self._has_undo_log = True

    def confirm_complete(self, transaction: Any) -> bool:
        """Return True if the transaction is complete, or False if that is unknown. Else raise CommandError."""
        tid, is_packed = transaction.tid, transaction.status in ("p", b"p")
        missing_bytes = self._count_missing_bytes(transaction)
        if self._expects_exact_sizes and (missing_bytes or 0) > 0:
            self._expects_exact_sizes = False  # if no record is missing, the server has a wrapper
            self._revisions = self._read_index(next_tid(tid))
        elif self._revisions is None and is_packed:  # a pack keeps the revisions that were current at its time
            self._revisions = self._read_index(p64(self._tids[-1]) if self._tids else MAX_TID)
        elif self._may_have_been_refused and (missing_bytes != 0 or not self._has_stored_sizes(transaction)):
            self._revisions = self._read_index(next_tid(tid))  # the omitted revision may no longer be current
        elif self._revisions is None and missing_bytes != 0:
            self._revisions = self._read_index(MAX_TID)
        self._may_have_been_refused = False
        if self._revisions is not None:
            for oid in self._revisions.pop_oids(tid).difference(record.oid for record in transaction):
                if self._find_revision(oid, next_tid(tid)) == tid:  # no pack has removed the revision since
                    raise self._error(f"the server has omitted object {oid.hex()} from transaction {tid.hex()}")
        return missing_bytes == 0 or (is_packed and self.has_read_index and self._has_undo_log)

    def _has_stored_sizes(self, transaction: Any) -> bool:
        """Return False if the server may have decompressed a record, which can make up for an omitted record."""
        if not any(name == "IStorageWrapper" for _, name in _list_interfaces(self._client)):
            return True
        with suppress(Exception):  # a pack has removed a revision, or the file is corrupt
            return all(self._has_stored_size(record.oid, transaction.tid) for record in transaction)
        return False

    def _has_stored_size(self, oid: bytes, tid: bytes) -> bool:
        count = 1
        while len(history := self._client.history(oid, count)) == count and history[-1]["tid"] > tid:
            count *= 2
        size = {entry["tid"]: entry["size"] for entry in history}[tid]  # 0 for a back pointer or a deletion
        return not size or bool(size == len(self._client.loadSerial(oid, tid)))

    def _count_missing_bytes(self, transaction: Any) -> int | None:
        """Return by how much the undo log's size exceeds what was read, or None if that log has no size."""
        tid, size = u64(transaction.tid), 0
        while self._tids and self._tids[-1] <= tid:
            logged_tid, logged_size = self._tids.pop(), self._sizes.pop()
            size = logged_size if logged_tid == tid else 0
        if not size or "size" in transaction.extension:
            return None
        if self._is_wrapped and (transaction := self._read_unwrapped(transaction.tid)) is None:
            return None
        extension = extension_bytes(transaction)
        size -= TRANS_HDR_LEN + len(as_bytes(transaction.user) + as_bytes(transaction.description) + extension)
        for record in transaction:
            size -= DATA_HDR_LEN + (
                len(record.data) if record.data and not record.data_txn else _BACK_POINTER_BYTES
            )
        # The extension was pickled again, possibly with another protocol. A record is longer than its header.
        return 0 if extension and abs(size) <= DATA_HDR_LEN else size

    def _read_unwrapped(self, tid: bytes) -> Any:
        """Return a transaction as the server sends it, or None if a pack has removed it."""
        self._unwrapped = self._unwrapped or self._client.iterator(tid)
        found = next(self._unwrapped, None)
        if found is None or found.tid != tid or found.status in ("p", b"p"):
            found = self._unwrapped = None
        return found

    def _read_index(self, before: bytes) -> _Revisions:
        """Return each object's current revision, and its last revision before the tid `before`."""
        revisions = _Revisions()
        with track_bytes("reading the server's index", None) as advance:
            try:
                for oid, tid, size in _list_objects(self._client):
                    self.has_read_index = True
                    if tid is not None:
                        revisions.add(tid, oid)
                    if (tid is None or tid >= before) and (earlier := self._find_revision(oid, before)):
                        revisions.add(earlier, oid)
                    advance(size)
            except Exception as error:  # FileStorage raises errors of many types at a corrupt record
                if self.has_read_index:  # otherwise the server's storage cannot list its objects
                    raise self._error(f"loading its objects failed with {error!r}") from error
        return revisions

    def _find_revision(self, oid: bytes, before: bytes) -> bytes | None:
        with suppress(POSKeyError):
            if found := self._client.loadBefore(oid, before):
                return bytes(found[1])
        return None

    def _error(self, reason: str) -> CommandError:
        return CommandError(f"cannot read all of {self._name}: {reason}. {PLAIN_PATH_ADVICE}")


def _list_objects(client: Any) -> Iterator[tuple[bytes, bytes | None, int]]:
    """Yield the oid, the current tid (None after a deletion) and the size of each object in the server's index."""
    from ZEO.Exceptions import ServerException

    following = None
    while True:
        try:
            oid, tid, data, following = client.record_iternext(following)
        except POSKeyError as error:
            oid, tid, data = error.args[0], None, b""
            following = p64(u64(oid) + 1)
        except ServerException as error:
            if "ValueError" in str(error) and "version length" not in str(error):  # the latter is a corrupt header
                return  # the index has no further oid
            raise
        yield oid, tid, len(data)
        if following is None:
            return
