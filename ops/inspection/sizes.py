"""`raftstorage show --sizes`: the bytes of each class, and the largest objects.

Every record is read once, in commit order. A record is current if the snapshot has the same revision of its
object, and is history otherwise. Asking the cluster for that, in batches, avoids a table of all oids.
"""

from __future__ import annotations

import heapq
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import asdict, dataclass
from itertools import islice
from typing import Any, NamedTuple

from raftstorage.client import ClientStorage
from raftstorage.client.storage.history.snapshot_reader import MAX_LOAD_MANY_OIDS, SnapshotReader
from raftstorage.client.storage.history.transaction_reader import TransactionReader
from raftstorage.ops.inspection.log import printable
from raftstorage.ops.output.errors import CommandError
from raftstorage.ops.output.progress import track_bytes
from raftstorage.proto.records import record_class
from raftstorage.proto.tids import Z64
from raftstorage.proto.util.text import format_count, format_size

MAX_LISTED_OBJECTS = 20
#: The text output lists at most this many classes; `--json` has all of them.
MAX_LISTED_CLASSES = 20
#: Further classes share one row. Writers choose the names, so their number could grow with the database.
MAX_COUNTED_CLASSES = 10_000
#: These rows cannot collide with a class, whose name always has a dot.
UNREADABLE, OTHER_CLASSES = "(unreadable)", "(other classes)"


class RecordSize(NamedTuple):
    """The class and the sizes of one revision."""

    oid: bytes
    tid: bytes
    class_name: str
    record_bytes: int
    blob_bytes: int

    @property
    def total_bytes(self) -> int:
        return self.record_bytes + self.blob_bytes


@dataclass(slots=True)
class Usage:
    """The space that a set of records takes. The fields are keys of the JSON output."""

    current_records: int = 0
    current_bytes: int = 0
    current_blob_bytes: int = 0
    history_records: int = 0
    history_bytes: int = 0
    history_blob_bytes: int = 0

    def add_record(self, record: RecordSize, is_current: bool) -> None:
        if is_current:
            self.current_records += 1
            self.current_bytes += record.record_bytes
            self.current_blob_bytes += record.blob_bytes
        else:
            self.history_records += 1
            self.history_bytes += record.record_bytes
            self.history_blob_bytes += record.blob_bytes

    @property
    def sizes(self) -> tuple[int, int, int, int]:
        """The byte counts, in the order of the table's columns."""
        return self.current_bytes, self.history_bytes, self.current_blob_bytes, self.history_blob_bytes


class SizeReport:
    """The space that a database takes as of the transaction `tid`."""

    def __init__(self, tid: bytes) -> None:
        self._tid = tid
        self._total = Usage()
        self._classes: defaultdict[str, Usage] = defaultdict(Usage)
        self._largest: list[tuple[int, RecordSize]] = []  # a min-heap

    def add_record(self, record: RecordSize, is_current: bool) -> None:
        name = record.class_name
        has_row = name in self._classes or name == UNREADABLE or len(self._classes) < MAX_COUNTED_CLASSES
        self._classes[name if has_row else OTHER_CLASSES].add_record(record, is_current)
        self._total.add_record(record, is_current)
        if is_current:
            push = heapq.heappush if len(self._largest) < MAX_LISTED_OBJECTS else heapq.heappushpop
            push(self._largest, (record.total_bytes, record))

    def as_json(self) -> dict[str, Any]:
        return {
            "tid": self._tid.hex(),
            "total": asdict(self._total),
            "classes": [{"class": name} | asdict(usage) for name, usage in self._rank_classes()],
            "largest": [
                {"oid": oid.hex(), "class": name, "size": size, "blob_size": blob_size}
                for oid, _, name, size, blob_size in self._rank_objects()
            ],
        }

    def format_lines(self) -> Iterator[str]:
        yield _format_row("objects", "current", "history", "blobs", "old blobs", label="class")
        for name, usage in [*self._rank_classes()[:MAX_LISTED_CLASSES], ("(total)", self._total)]:
            yield _format_row(f"{usage.current_records:,}", *map(format_size, usage.sizes), label=name)
        if (unlisted := len(self._classes) - MAX_LISTED_CLASSES) > 0:
            smaller = format_count(unlisted, "smaller class", "smaller classes")
            yield f"the total includes {smaller}, which --json lists"
        if self._largest:
            yield ""
            yield "largest current objects, including their blobs:"
        for each in self._rank_objects():
            yield _format_row(format_size(each.total_bytes), each.oid.hex(), label=each.class_name)

    def _rank_classes(self) -> list[tuple[str, Usage]]:
        return sorted(self._classes.items(), key=lambda item: (-sum(item[1].sizes), item[0]))

    def _rank_objects(self) -> list[RecordSize]:
        return [record for _, record in sorted(self._largest, reverse=True)]


def measure_sizes(storage: ClientStorage) -> SizeReport:
    """Read all records up to the latest transaction. Raises CommandError if a pack passes that transaction."""
    tid = storage.lastTransaction()
    report, snapshot = SizeReport(tid), SnapshotReader(storage.cluster, tid)
    records = _read_sizes(TransactionReader(storage.cluster, tid, on_pack="continue"), tid)
    with track_bytes("reading", storage.getSize()) as advance:
        while batch := list(islice(records, MAX_LOAD_MANY_OIDS)):
            revisions = snapshot.iter_before(sorted({each.oid for each in batch}), snapshot.end)
            serials = {oid: revision.serial for oid, revision in revisions}
            for each in batch:
                report.add_record(each, is_current=serials[each.oid] == each.tid)
            advance(sum(each.total_bytes for each in batch))
    if storage.lastPack() > tid:
        raise CommandError("cannot report the sizes: a pack has removed records meanwhile. Run the command again")
    return report


def _read_sizes(reader: TransactionReader, last: bytes) -> Iterator[RecordSize]:
    """Yield every record up to the tid `last`, except deletions, which have neither a class nor data."""
    for page in reader.pages(Z64, last):
        for transaction in page.transactions:
            for record in transaction.records:
                if not record.no_data:
                    found = record_class(data := record.data)
                    name = UNREADABLE if found is None else found.dotted_name
                    yield RecordSize(record.oid, transaction.tid, name, len(data), record.blob.size)


def _format_row(*cells: str, label: str) -> str:
    return "".join(f"{cell:>10}  " for cell in cells) + printable(label)
