"""Checks that a ZEO server sends all new records, before an import adds them to a finished copy.

FileStorage's iterator omits records without an error at a corrupt header. The undo log's sizes do not come from
that iterator, so a matching size shows that a transaction is complete. Only the index can prove the opposite,
because a storage wrapper in the server changes the sizes. Reading the index costs a round trip per object.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from itertools import takewhile
from typing import Any

from raftstorage.client.storage.commit.header import as_bytes, extension_bytes
from raftstorage.ops.transfer.cross_check import (
    describe_unchecked,
    explain_load_errors,
    omission_error,
    read_index,
)
from raftstorage.ops.transfer.endpoints import Endpoint
from raftstorage.ops.transfer.zeo import iterate_zeo, read_undo_log
from raftstorage.proto.records import is_wrapped
from raftstorage.proto.tids import next_tid
from ZODB.FileStorage.format import DATA_HDR_LEN, TRANS_HDR_LEN
from ZODB.POSException import POSKeyError

_BACK_POINTER_BYTES = 8


def check_new_records(source: Endpoint, after: bytes, last: bytes) -> list[str]:
    """Raise CommandError if the server omits a record after the tid `after`. Return notes on what is unchecked."""
    if not source.kind.has_undo_log:
        return [describe_unchecked(source, "new records. --verify checks all objects")]
    client, sizes = source.kind.inner, {}
    with suppress(Exception):  # a pack is running, or the file is corrupt
        sizes = dict(takewhile(lambda entry: entry[0] > after, read_undo_log(client)))
    missing_bytes: dict[bytes, int | None] = {tid: None for tid in sizes if tid <= last}
    sent: dict[bytes, set[bytes]] = {}
    may_decompress = source.kind.has_server_wrapper
    # The search for the first transaction stops at a corrupt tid, so begin with a transaction that must arrive.
    for transaction in iterate_zeo(client, after, last):
        sent[transaction.tid] = {record.oid for record in transaction}
        missing_bytes[transaction.tid] = _count_missing_bytes(transaction, sizes.get(transaction.tid, 0))
        may_decompress = may_decompress and not any(is_wrapped(record.data or b"") for record in transaction)
    missing_bytes[after] = 0 if after in sent else None
    if may_decompress and all(count is not None and count <= 0 for count in missing_bytes.values()):
        return [describe_unchecked(source, "new records, because it compresses them. --verify checks all objects")]
    if all(count == 0 for count in missing_bytes.values()):
        return []
    with explain_load_errors(source):
        for oid, current, _ in read_index(source):
            for tid in _list_revisions(client, oid, after, last) if current > after else ():
                if oid not in sent.get(tid, ()):
                    raise omission_error(source, oid, tid, "Nothing was written")
    return [describe_unchecked(source, "new records of deleted objects")]


def _count_missing_bytes(transaction: Any, size: int) -> int | None:
    """Return by how much the undo log's `size` exceeds what was read, or None if that log has no size."""
    if not size or "size" in transaction.extension:
        return None
    extension = extension_bytes(transaction)
    size -= TRANS_HDR_LEN + len(as_bytes(transaction.user) + as_bytes(transaction.description) + extension)
    for record in transaction:
        size -= DATA_HDR_LEN + (len(record.data) if record.data and not record.data_txn else _BACK_POINTER_BYTES)
    # The extension was pickled again, possibly with another protocol. A record is longer than its header.
    return 0 if extension and abs(size) <= DATA_HDR_LEN else size


def _list_revisions(client: Any, oid: bytes, after: bytes, last: bytes) -> Iterator[bytes]:
    """Yield the tids of an object's revisions from `last` back to `after` or to a deletion, excluding both."""
    before = next_tid(last)
    with suppress(POSKeyError):
        while (found := client.loadBefore(oid, before)) and found[1] > after:
            yield (before := found[1])
