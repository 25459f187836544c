"""Builds the fragments of a large transaction without a leader."""

from __future__ import annotations

from collections.abc import Iterator

from raftstorage.proto import storage_pb2 as pb

#: The default limits of a fragment: its size, and its number of records and read checks.
MAX_FRAGMENT_BYTES, MAX_FRAGMENT_ITEMS = 256 << 10, 500


def split_into_fragments(
    transaction: pb.Transaction, max_bytes: int = MAX_FRAGMENT_BYTES, max_items: int = MAX_FRAGMENT_ITEMS
) -> Iterator[pb.Transaction]:
    """Split the records and read checks of `transaction` into fragments, in order. Metadata is not included.

    A record with more than `max_bytes` of data is split across fragments. In the log, the fragments must be
    followed by a CommitCommand that carries the metadata.
    """
    piece, size = pb.Transaction(), 0
    for record in transaction.records:
        data = record.data
        for at in range(0, max(1, len(data)), max_bytes):
            part = data[at : at + max_bytes]
            if piece.records and (size + len(part) > max_bytes or len(piece.records) >= max_items):
                yield piece
                piece, size = pb.Transaction(), 0
            added = piece.records.add(oid=record.oid, data=part, more=at + max_bytes < len(data) or record.more)
            if at == 0:
                added.base_serial, added.data_tid = record.base_serial, record.data_tid
                added.no_data = record.no_data
            if record.HasField("blob") and not added.more:
                added.blob.CopyFrom(record.blob)
            size += len(part) + 40
    for check in transaction.checks:
        if len(piece.records) + len(piece.checks) >= max_items:
            yield piece
            piece = pb.Transaction()
        piece.checks.append(check)
    if piece.records or piece.checks:
        yield piece
