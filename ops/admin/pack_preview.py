"""`raftstorage pack --dry-run`: computes on the client what a pack would remove, using only reads."""

from __future__ import annotations

import time
from array import array
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing
from dataclasses import dataclass, field
from functools import partial
from itertools import islice
from typing import Any

from raftstorage.client import ClientStorage
from raftstorage.client.cluster.calls import gc_marker
from raftstorage.client.cluster.calls.admin import list_subscriptions
from raftstorage.client.cluster.calls.times import read_clock_evidence, resolve_pack_time
from raftstorage.ops.admin.pack import require_past
from raftstorage.ops.connect.clusters import open_or_connect
from raftstorage.ops.inspection.log import printable
from raftstorage.ops.inspection.pickle_reader import summarize
from raftstorage.ops.oid_map import OidMap
from raftstorage.ops.output.progress import track_bytes, track_items
from raftstorage.proto.kept_garbage import KeepReason
from raftstorage.proto.records import references, unwrap
from raftstorage.proto.tids import Z64, format_tid_time, next_tid
from raftstorage.proto.util.text import format_count, format_size

PREFETCH_BATCH_SIZE = 1000
#: The text output lists at most this many classes; `--json` has all of them.
MAX_LISTED_CLASSES = 20


@dataclass
class PackPreview:
    """What a pack would remove. The fields that a real pack also reports have the same names."""

    #: The transaction to pack to; empty if there is nothing to pack.
    tid: bytes = b""
    collect: bool = False
    removed_records: int = 0
    removed_objects: int = 0
    #: An upper bound: a blob that several revisions share is counted for each of them.
    removed_bytes: int = 0
    #: Why garbage could not be collected; empty if it could.
    problem: str = ""
    #: The number of unreferenced objects of each class.
    garbage_classes: dict[str, int] = field(default_factory=dict)
    #: Subscribers that have not read up to `tid`, and that the pack may wait for.
    lagging: list[str] = field(default_factory=list)

    def as_json(self) -> dict[str, Any]:
        return vars(self) | {"tid": self.tid.hex(), "dry_run": True}

    @property
    def kept_reason(self) -> KeepReason | None:
        """Why the nodes would keep garbage, if the command has left the decision to them."""
        if not self.tid:
            return None
        if not self.collect:
            return KeepReason.MARK
        return KeepReason.UNREADABLE if self.problem else None

    def lines(self) -> Iterator[str]:
        if not self.tid:
            yield "dry run: there is nothing to pack"
            return
        garbage = (
            f", including {format_count(self.removed_objects, 'unreferenced object')}" if self.collect else ""
        )
        yield (
            f"dry run: packing to {format_tid_time(self.tid)} would remove "
            f"{format_count(self.removed_records, 'record')} ({format_size(self.removed_bytes)}){garbage}"
        )
        for name, count in list(self.garbage_classes.items())[:MAX_LISTED_CLASSES]:
            yield f"  {count:,} {printable(name)}"
        if len(self.garbage_classes) > MAX_LISTED_CLASSES:
            unlisted = len(self.garbage_classes) - MAX_LISTED_CLASSES
            yield f"  and objects of {format_count(unlisted, 'more class', 'more classes')}"
        if not self.collect:
            yield "unreferenced objects would be kept"
        if self.lagging:
            yield f"part of the pack may wait for subscribers that lag: {', '.join(self.lagging)}"
        if self.problem:
            yield self.problem


def preview_pack(
    addresses: str, tid: bytes, collect: bool | None, timeout: float, *, is_confirmed: bool = False
) -> PackPreview:
    """Read every transaction, and return what `ops.admin.pack.pack` would remove with the same arguments.

    `is_confirmed` assumes that an operator has just confirmed the time.
    """
    opener = partial(
        ClientStorage, read_only=True, consistency="linearizable", wait_timeout=timeout, warm_start=False
    )
    with closing(open_or_connect(addresses, opener)) as storage:
        storage.sync()
        cluster, last = storage.cluster, storage.lastTransaction()
        require_past(cluster, tid)
        evidence, now = read_clock_evidence(cluster), time.time()
        if is_confirmed:
            evidence = evidence._replace(trusted_time=0.0, confirmed_at=now)
        tid = resolve_pack_time(evidence, tid, last, now).cutoff
        preview = PackPreview(collect=not gc_marker.is_or_was_marked(cluster) if collect is None else collect)
        if tid < storage.lastPack():
            return preview
        with track_bytes("reading", storage.getSize()) as advance:
            live = _count_old_revisions(storage.iterator(None, tid), preview, advance)
        if not live and not preview.removed_records:
            return preview
        preview.tid = tid
        preview.lagging = [each.name for each in list_subscriptions(cluster) if each.tid < tid]
        if preview.collect:
            try:
                _remove_needed(storage, tid, last, live)
            except ValueError as error:
                preview.problem = f"garbage would not be collected: {error}"
            else:
                _count_garbage(storage, tid, live, preview)
        return preview


def _count_old_revisions(
    transactions: Iterable[Any], preview: PackPreview, on_bytes: Callable[[int], object]
) -> OidMap:
    """Add replaced revisions and deletions to `preview`. Return the size of each revision that remains."""
    live = OidMap()
    for transaction in transactions:
        total = 0
        for record in transaction:
            oid = int.from_bytes(record.oid)
            if (replaced := live.get(oid)) is not None:
                preview.removed_records += 1
                preview.removed_bytes += replaced
            if record.data is None:
                preview.removed_records += 1
                live.pop(oid)
            else:
                live[oid] = size = len(record.data) + (0 if record.blob is None else record.blob.size)
                total += size
        on_bytes(total)
    return live


def _remove_needed(storage: ClientStorage, tid: bytes, last: bytes, live: OidMap) -> None:
    """Leave only the garbage in `live`, by the leader's rule. Raises ValueError where the leader would give up.

    An object is garbage if it is unchanged since `tid`, and neither the root at `tid` nor a later revision of any
    object leads to it.
    """
    if 0 not in live:
        raise ValueError("there was no root object at the pack time")
    unread, changed = array("Q"), OidMap("B")

    def mark(oids: Iterable[bytes]) -> None:
        unread.extend(oid for oid in map(int.from_bytes, oids) if live.pop(oid) is not None)

    with track_bytes("finding garbage", storage.getSize()) as advance:
        mark([Z64])
        for transaction in storage.iterator(next_tid(tid), last):
            for record in transaction:
                changed[int.from_bytes(record.oid)] = True
                if record.data is not None:
                    mark(_read_references(record.oid, record.data))
                    advance(len(record.data))
        while batch := sorted(unread[-PREFETCH_BATCH_SIZE:]):
            del unread[-PREFETCH_BATCH_SIZE:]
            total = 0
            for oid, data in _load_all(storage, batch, tid):
                mark(_read_references(oid, data))
                total += len(data)
            advance(total)
    for number, _ in changed.entries():
        live.pop(number)


def _count_garbage(storage: ClientStorage, tid: bytes, garbage: OidMap, preview: PackPreview) -> None:
    for _, size in garbage.entries():
        preview.removed_objects += 1
        preview.removed_records += 1
        preview.removed_bytes += size
    classes: Counter[str] = Counter()
    with track_items("reading garbage", "objects", preview.removed_objects) as advance:
        for _, data in _load_all(storage, (oid for oid, _ in garbage.entries()), tid):
            classes[summarize(data).class_name] += 1
            advance()
    preview.garbage_classes = dict(classes.most_common())


def _load_all(storage: ClientStorage, oids: Iterable[int], tid: bytes) -> Iterator[tuple[bytes, bytes]]:
    remaining = (oid.to_bytes(8) for oid in oids)
    while batch := list(islice(remaining, PREFETCH_BATCH_SIZE)):
        storage.prefetch(batch, next_tid(tid))
        for oid in batch:
            if found := storage.loadBefore(oid, next_tid(tid)):
                yield oid, found[0]


def _read_references(oid: bytes, data: bytes) -> list[bytes]:
    try:
        return references(unwrap(data))
    except ValueError as error:
        raise ValueError(f"the references of object {oid.hex()} cannot be read ({error})") from None
