"""Turns a source's changes into rows, in batches of a bounded size."""

from __future__ import annotations

from typing import Any

from raftstorage.client.backup.segment import PackEvent, TransactionHeader
from raftstorage.ops.mirror.decoder import Content, Decoder
from raftstorage.ops.mirror.schema import OBJECTS, REFS, TRANSACTIONS
from raftstorage.ops.mirror.sources import Record
from raftstorage.ops.mirror.target import Target, to_time

#: A batch ends at either limit. An object that changes several times in a batch is decoded only once.
MAX_BATCH_ITEMS, MAX_BATCH_BYTES = 10_000, 8 << 20


def _to_text(text: str | None) -> str | None:
    """Replace NUL, which PostgreSQL cannot store."""
    return text and text.replace("\0", "\N{REPLACEMENT CHARACTER}")


class RowWriter:
    """Writes changes to the target's latest generation. The caller commits after a `flush`."""

    def __init__(self, target: Target, decoder: Decoder) -> None:
        self._target = target
        self._decoder = decoder
        self._generation = target.progress.generation
        self._records: dict[bytes, tuple[str, Record]] = {}  # the latest record of each oid, with its tid
        self._transactions: list[dict[str, Any]] = []
        self._current: dict[str, Any] = {}  # the row of the transaction whose records are arriving
        self._items = self._bytes = 0
        #: Whether a batch was written since the caller last cleared this flag.
        self.has_flushed = False

    def begin_transaction(self, header: TransactionHeader) -> None:
        self._current = {
            "tid": header.tid.hex(),
            "generation": self._generation,
            "time": to_time(header.tid),
            "user_name": _to_text(header.user.decode(errors="replace")),
            "description": _to_text(header.description.decode(errors="replace")),
            "size": 0,
            "blob_size": 0,
        }
        self._count(len(header.user) + len(header.description))

    def add_record(self, record: Record) -> None:
        size = len(record.data or b"")
        self._current["size"] += size
        self._current["blob_size"] += record.blob_size or 0
        self._records[record.oid] = self._current["tid"], record
        self._count(size)

    def end_transaction(self) -> None:
        if self._current:
            self._transactions.append(self._current)
            self._current = {}

    def drop_garbage(self, pack: PackEvent) -> None:
        if pack.garbage:
            self.flush()
            self._target.delete_objects(pack.garbage, until=pack.tid)

    def _count(self, size: int) -> None:
        self._items += 1
        self._bytes += size
        if self._items >= MAX_BATCH_ITEMS or self._bytes >= MAX_BATCH_BYTES:
            self.flush()

    def flush(self) -> None:
        self._target.delete_objects(list(self._records))
        self._insert_objects([each for _, each in sorted(self._records.items()) if each[1].data is not None])
        self._target.insert(TRANSACTIONS, self._transactions)
        self._records, self._transactions = {}, []
        self._items = self._bytes = 0
        self.has_flushed = True

    def _insert_objects(self, records: list[tuple[str, Record]]) -> None:
        """Insert whenever the rows reach a batch's size, because a small record can decode to a large state."""
        objects: list[dict[str, Any]] = []
        references: list[dict[str, Any]] = []
        size = 0
        contents = self._decoder.decode([record.data or b"" for _, record in records])
        for (tid, record), content in zip(records, contents, strict=True):
            objects.append(self._build_row(tid, record, content))
            source = record.oid.hex()
            size += len(content.state or "")
            for oid in content.references:
                references.append({"source": source, "target": oid.hex(), "generation": self._generation})
                if len(references) >= MAX_BATCH_ITEMS:
                    self._target.insert(REFS, references)
                    references = []
            if size >= MAX_BATCH_BYTES:
                self._target.insert(OBJECTS, objects)
                objects, size = [], 0
        self._target.insert(OBJECTS, objects)
        self._target.insert(REFS, references)

    def _build_row(self, tid: str, record: Record, content: Content) -> dict[str, Any]:
        return {
            "oid": record.oid.hex(),
            "generation": self._generation,
            "tid": tid,
            "class": _to_text(content.class_name),
            "size": len(record.data or b""),
            "blob_size": record.blob_size,
            "error": _to_text(content.error),
            "state": content.state,
        }
