"""Finds the dangling references in a backup, with one pass over its segments and 16 bytes of memory per object.

The pass writes the references of each object's current revision to a temporary file. The search from the root then
reads only that file. Neither step depends on how many references dangle, or on how dense the oids are.
"""

from __future__ import annotations

import heapq
from array import array
from bisect import bisect_left
from collections.abc import Iterable, Iterator, Sequence
from struct import Struct
from typing import NamedTuple

from raftstorage.client.backup.archive import Archive
from raftstorage.client.backup.external_sort import ExternalSorter
from raftstorage.client.backup.manifest import SegmentInfo
from raftstorage.client.backup.segment import Item, Revision, TransactionHeader
from raftstorage.ops.output.progress import count_items
from raftstorage.proto.records import may_have_references, references
from raftstorage.proto.util.files import Spool

#: References are written to the temporary file in batches of this size.
WRITE_BUFFER_BYTES = 1 << 20
#: The slots of an object without references, and of a deleted object.
_NO_REFERENCES, _DELETED = 0, (1 << 64) - 1
#: Added to the offset in a slot when the search reaches the object.
_REACHED = 1 << 63
_OID = Struct(">Q")


class DanglingReference(NamedTuple):
    """A reference from the object `oid` to the object `missing`. `is_deleted` if the backup has its deletion."""

    missing: bytes
    oid: bytes
    is_deleted: bool

    def __str__(self) -> str:
        return f"object {self.oid.hex()} refers to {self.missing.hex()}, which is missing"


class ReferenceGraph:
    """The references between the objects that the segments `chain` restore at the tid `point`.

    Pass all items of the chain to `add_items`, and then call `find_dangling` once. The constructor reads the
    segments' indexes, and raises BackupError.
    """

    def __init__(self, archive: Archive, chain: Sequence[SegmentInfo], point: bytes) -> None:
        self._point = point
        self._oids = array("Q")  # sorted
        # For each object: the tid of its current revision until that is read, then the offset of its references.
        self._slots = array("Q")
        # For each object with references: their number, and their oids. No offset is 0.
        self._file, self._buffer = Spool(), bytearray(8)
        previous = b""
        for entry in heapq.merge(*(archive.segment(part).index_entries() for part in chain)):
            if entry.tid <= point:
                if entry.oid != previous:
                    previous = entry.oid
                    self._oids.append(int.from_bytes(previous))
                    self._slots.append(_NO_REFERENCES)
                self._slots[-1] = _DELETED if entry.deleted else int.from_bytes(entry.tid)

    def add_items(self, items: Iterable[Item]) -> None:
        """Record the references of the current revisions among a segment's items."""
        tid = None
        for item in items:
            if type(item) is Revision:
                if tid is not None:
                    index = bisect_left(self._oids, int.from_bytes(item.oid))
                    if self._slots[index] == tid:
                        self._slots[index] = self._write_references(item.data or b"")
            elif type(item) is TransactionHeader:
                tid = int.from_bytes(item.tid) if item.tid <= self._point else None

    def _write_references(self, data: bytes) -> int:
        """Append a record's references to the file, and return the slot of its object."""
        if not may_have_references(data):  # this saves a quarter of the time for a Plone site's references
            return _NO_REFERENCES
        try:
            found = set(references(data))
        except ValueError:  # the record is not a plain pickle: a client may encrypt its records
            return _NO_REFERENCES
        if not found:
            return _NO_REFERENCES
        offset = self._file.size + len(self._buffer)
        self._buffer += len(found).to_bytes(8) + b"".join(found)
        if len(self._buffer) >= WRITE_BUFFER_BYTES:
            self._flush()
        return offset

    def _flush(self) -> None:
        self._file.append(bytes(self._buffer))
        self._buffer.clear()

    def find_dangling(self) -> Iterator[DanglingReference]:
        """Return the dangling references of the objects that the root reaches, sorted by the missing oid."""
        self._flush()
        dangling = ExternalSorter(17)
        with count_items("following references", "references", self._follow()) as followed:
            for entry in filter(None, followed):
                dangling.add(entry)
                dangling.spill_if_full()
        return (DanglingReference(entry[:8], entry[8:16], bool(entry[16])) for entry in dangling)

    def _follow(self) -> Iterator[bytes]:
        """Follow all references from the root. Yield a sortable entry for each that dangles, or else b""."""
        oids, slots = self._oids, self._slots
        if not oids or oids[0] or slots[0] in (_NO_REFERENCES, _DELETED):
            return
        pending = array("I", [0])  # the indexes of the objects that are reached but not visited
        slots[0] += _REACHED
        while pending:
            visited = pending.pop()
            oid, offset = oids[visited], slots[visited] - _REACHED
            targets = self._file.read(offset + 8, 8 * int.from_bytes(self._file.read(offset, 8)))
            for (target,) in _OID.iter_unpack(targets):
                index = bisect_left(oids, target)
                slot = slots[index] if index < len(oids) and oids[index] == target else None
                if slot is None or slot == _DELETED:
                    yield _OID.pack(target) + _OID.pack(oid) + bytes([slot == _DELETED])
                    continue
                if _NO_REFERENCES < slot < _REACHED:
                    slots[index] += _REACHED
                    pending.append(index)
                yield b""
