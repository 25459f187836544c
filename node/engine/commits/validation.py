"""Checks for malformed transactions, which can never be applied regardless of earlier commits.

The checks have no side effects. Do not reword their messages: see `CommandRejected`.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from google.protobuf.message import DecodeError
from raftstorage.node.engine.commits.older_entries import parse_older_transaction
from raftstorage.node.engine.fragments.sequence import FragmentSequence
from raftstorage.node.engine.types import CommandRejected
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.oids import RESERVED_RANGE_START

_OID_LENGTHS = frozenset({8})
_SERIAL_LENGTHS = frozenset({0, 8})


class ReadOnlySite(CommandRejected):
    """The site role forbids the write.

    A secondary site accepts only transactions replicated from the primary site, and a site that has stopped
    replicating no longer accepts those.
    """


class MissingPredecessor(CommandRejected):
    """A copy has sent a transaction behind another transaction that is not committed."""


def parse_transaction(body: bytes) -> pb.Transaction:
    """Decode a serialized Transaction. Raises CommandRejected if the data is malformed."""
    try:
        return pb.Transaction.FromString(body)
    except DecodeError:
        if (transaction := parse_older_transaction(body)) is None:
            raise CommandRejected("malformed transaction") from None
        return transaction


class Records(NamedTuple):
    """The records of one log entry. Each access to a protobuf field creates an object, so they are read once."""

    items: list[pb.NewRecord]
    oids: list[bytes]
    with_blobs: list[pb.NewRecord]


def read_records(transaction: pb.Transaction) -> Records:
    items = transaction.records[:]  # a slice is faster than an iteration
    return Records(items, [each.oid for each in items], [each for each in items if each.HasField("blob")])


def check_oid_limit(oids: Iterable[bytes], oid_limit: int) -> None:
    """Raise CommandRejected if there is an oid that a named database cannot store."""
    highest = max(oids, default=b"")
    if int.from_bytes(highest) >= oid_limit:
        raise CommandRejected(
            f"cannot store object {highest.hex()}: a named database holds only oids below {oid_limit:#x}. "
            "Use the default database for this data"
        )


def check_well_formed(
    transaction_id: bytes, tid: bytes, transaction: pb.Transaction, records: Records, next_oid: int
) -> None:
    """Raise CommandRejected if the transaction is malformed."""
    defect = _find_header_defect(transaction_id, tid, transaction) or _find_defect(transaction, records, next_oid)
    if defect:
        raise CommandRejected(f"malformed transaction: {defect}")


def _find_header_defect(transaction_id: bytes, tid: bytes, transaction: pb.Transaction) -> str:
    given_tid = transaction.tid
    if len(transaction_id) != 16:
        return "a transaction id has 16 bytes"
    if len(tid) != 8 or (given_tid and given_tid != tid):
        return "bad tid"
    if int.from_bytes(given_tid) >= RESERVED_RANGE_START:
        return "a given tid that is too large"
    if len(transaction.status) > 1:
        return "a status has one byte"
    return ""


def _find_defect(transaction: pb.Transaction, records: Records, next_oid: int) -> str:
    # This is a hot path: it runs on every node for every commit.
    items, oids, with_blobs = records
    if len(set(oids)) != len(oids):
        return "an oid twice"
    oid_lengths = set(map(len, oids))
    serials = set()
    for record in items:
        serials.add(record.base_serial)
        serials.add(record.data_tid)
    for check in transaction.checks[:]:
        oid_lengths.add(len(check.oid))
        serials.add(check.serial)
    if not oid_lengths <= _OID_LENGTHS:
        return "an oid has 8 bytes"
    if oids and int.from_bytes(max(oids)) >= max(RESERVED_RANGE_START, next_oid):
        return "an oid that was not given out"
    if with_blobs and not all(map(has_valid_blob, with_blobs)):
        return "a bad blob"
    if not _SERIAL_LENGTHS.issuperset(map(len, serials)):
        return "a serial has 8 bytes"
    return ""


def has_valid_blob(record: pb.NewRecord) -> bool:
    """Return whether the record's blob is well-formed: it must name an upload or an earlier revision."""
    blob = record.blob
    source_lengths = (len(blob.upload_id), len(blob.same_as))
    return source_lengths in ((16, 0), (0, 8)) and not record.no_data and not record.more


def check_record_continuation(sequence: FragmentSequence, records: Sequence[pb.NewRecord], last: bool) -> None:
    """Raise CommandRejected if a record that is split across fragments is not continued correctly.

    An unfinished record must be continued by the first record of the next entry, and only the last record of a
    fragment may be unfinished.
    """
    if sequence.unfinished_oid:
        continuation = pb.NewRecord(oid=sequence.unfinished_oid)
        if records:
            continuation.data, continuation.more = records[0].data, records[0].more
            if records[0].HasField("blob"):
                continuation.blob.CopyFrom(records[0].blob)
        if not records or records[0] != continuation:
            raise CommandRejected("malformed transaction: a record breaks off")
    for position, record in enumerate(records, 1):
        if record.more and (last or position < len(records) or record.no_data):
            raise CommandRejected("malformed transaction: a record goes on where it cannot")
