"""A reference model of packing, which computes the remaining revisions and the garbage from the log alone.

The model does not use the engine. It only needs the log entries, and to know which commits succeeded.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field

from raftstorage.node.raft.types import Entry, EntryKind
from raftstorage.proto import storage_pb2 as pb

from tests.simulation.history import Committed
from tests.simulation.records import referenced_oids, unwrap
from tests.simulation.world import Violation

Z64 = bytes(8)


@dataclass
class Pack:
    pack_id: bytes = b""
    tid: bytes = b""
    collect: bool = False
    over: bool = False  # whether the last collect command has been applied


@dataclass
class PackModel:
    """Replays the log. `committed(transaction_id)` returns the transaction's final tid, or None if it was not
    committed.
    """

    committed: Callable[[bytes], bytes | None]
    truth: list[Committed] = field(default_factory=list)  # including transactions that were packed away
    revisions: dict[bytes, dict[bytes, bytes | None]] = field(
        default_factory=dict
    )  # by oid and tid; None: deleted
    pack: Pack = field(default_factory=Pack)
    packed: set[bytes] = field(default_factory=set)  # the tids of all packs
    collected: set[bytes] = field(default_factory=set)
    #: Collected objects that a client has linked again from its memory, which nothing prevents.
    relinked: set[bytes] = field(default_factory=set)
    subscribers: dict[str, tuple[bytes, int]] = field(default_factory=dict)  # position, and time of last progress
    missed: bytes = b""  # tid of the latest pack that did not wait for a subscriber
    packed_unsubscribed: bytes = b""  # tid of the latest pack before the first subscription
    # pack events since the first subscription
    events: list[tuple[bytes, bytes, tuple[bytes, ...]]] = field(default_factory=list)
    _fragments: dict[bytes, list[pb.Transaction]] = field(default_factory=dict)

    def run(self, entries: Iterable[Entry]) -> None:
        """Replay `entries`. Raises Violation if a reachable object was collected, or a reference dangles."""
        for entry in entries:
            if entry.kind is not EntryKind.COMMAND or not entry.data:
                continue
            command = pb.Command.FromString(entry.data)
            match command.WhichOneof("kind"):
                case "fragment":
                    part = command.fragment
                    parts = self._fragments.setdefault(part.transaction_id, [])
                    if part.number == 0:
                        parts.clear()
                    parts.append(pb.Transaction.FromString(part.transaction))
                case "commit":
                    self._commit(command.commit)
                case "pack":
                    self._pack(command.pack)
                case "collect":
                    self._collect(entry.index, command.collect)
                case "subscribe":
                    self._subscribe(command.subscribe)

    def _commit(self, commit: pb.CommitCommand) -> None:
        fragments = self._fragments.pop(commit.transaction_id, [])
        if self.committed(commit.transaction_id) != commit.tid:
            return
        transaction = pb.Transaction.FromString(commit.transaction)
        records: dict[bytes, bytes | None] = {}
        for part in [*fragments, transaction]:
            for record in part.records:
                records[record.oid] = None if record.no_data else (records.get(record.oid) or b"") + record.data
        plain = {oid: None if data is None else unwrap(data) for oid, data in records.items()}
        dangling = {oid for data in plain.values() if data for oid in referenced_oids(data)} & self.collected
        if not transaction.is_snapshot_exact:
            self.relinked |= dangling
        elif dangling - self.relinked:
            oid = min(dangling - self.relinked)
            raise Violation(f"transaction {commit.tid.hex()} refers to {oid.hex()}, which a pack has collected")
        self.truth.append(Committed(commit.tid, transaction.description, plain))
        for oid, data in plain.items():
            self.revisions.setdefault(oid, {})[commit.tid] = data

    @property
    def _last(self) -> bytes:
        return self.truth[-1].tid if self.truth else Z64

    def _subscribe(self, command: pb.SubscribeCommand) -> None:
        name, tid = command.subscribe.name, command.subscribe.tid
        moves = name not in self.subscribers or tid != self.subscribers[name][0] or tid == self._last
        self.subscribers[name] = tid, command.stamp if moves else self.subscribers[name][1]

    def _pack(self, command: pb.PackCommand) -> None:
        tid = min(command.tid, self._last)
        for copied, moved in self.subscribers.values():
            if command.active_since and moved >= command.active_since:
                tid = min(tid, copied)
        again = tid == self.pack.tid and command.collect and not self.pack.collect
        if tid > (self.pack.tid or Z64) or again:
            self.pack = Pack(command.pack_id, tid, command.collect)
            self.packed.add(tid)
            self._record_event(())
            if not self.subscribers:
                self.packed_unsubscribed = tid
            if any(copied < tid for copied, _ in self.subscribers.values()):
                self.missed = tid

    def _record_event(self, oids: tuple[bytes, ...]) -> None:
        if self.subscribers:
            self.events.append((self._last, self.pack.tid, oids))

    def visible_revisions(self, oid: bytes) -> dict[bytes, bytes | None]:
        """Return the revisions of `oid` that packs have not removed."""
        every = self.revisions.get(oid, {})
        old = [tid for tid in every if tid <= self.pack.tid][-1:]
        return {
            tid: data for tid, data in every.items() if tid > self.pack.tid or (tid in old and data is not None)
        }

    def _collect(self, index: int, command: pb.CollectCommand) -> None:
        if command.pack_id != self.pack.pack_id or not self.pack.collect or self.pack.over:
            return
        self.pack.over = command.last
        oids = [command.oids[at : at + 8] for at in range(0, len(command.oids), 8)]
        needed, removed = self._reachable_oids() if oids else set(), list[bytes]()
        for oid in oids:
            latest = list(self.visible_revisions(oid))[-1:]
            if latest and latest[0] <= self.pack.tid:
                if oid in needed:
                    raise Violation(f"entry {index} collects {oid.hex()}, which is reachable")
                self.revisions[oid][latest[0]] = None
                self.collected.add(oid)
                removed.append(oid)
        if removed or command.last:
            self._record_event(tuple(removed))

    def _reachable_oids(self) -> set[bytes]:
        """Return the oids that are reachable from the root at the pack tid, or from any newer revision."""
        packed, needed = self.pack.tid, set[bytes]()
        todo = [Z64]
        for oid, every in self.revisions.items():
            newer = [data for tid, data in every.items() if tid > packed]
            todo += [each for data in newer if data is not None for each in referenced_oids(data)]
            todo += [oid] if newer else []
        while todo:
            oid = todo.pop()
            if oid in needed:
                continue
            needed.add(oid)
            todo += [
                each
                for tid, data in self.visible_revisions(oid).items()
                if tid <= packed and data
                for each in referenced_oids(data)
            ]
        return needed

    def visible_transactions(self) -> list[Committed]:
        """Return the committed transactions as they should look after the packs."""
        found = []
        for each in self.truth:
            records = {oid: data for oid, data in each.records.items() if each.tid in self.visible_revisions(oid)}
            if records or each.tid > self.pack.tid:
                found.append(Committed(each.tid, each.transaction_id, records))
        return found


def to_committed(found: Iterable[pb.CommittedTransaction]) -> list[Committed]:
    """Convert the transactions that a node returned to the model's format."""
    return [
        Committed(
            each.tid,
            each.description,
            {record.oid: None if record.no_data else unwrap(record.data) for record in each.records},
        )
        for each in found
    ]


def check_visible_transactions(replay: PackModel, name: str, found: Sequence[pb.CommittedTransaction]) -> None:
    """Raise Violation if a node's transactions differ from those that the packs should have left."""
    expected = replay.visible_transactions()
    shown = to_committed(found)
    if shown != expected:
        some = next((a or b for a, b in _pairs(expected, shown) if a != b), None)
        tid = some.tid.hex() if some is not None else "?"
        raise Violation(f"{name} differs from the pack model at tid {tid}; it has {len(shown)} transactions")


def _pairs(
    one: Sequence[Committed], two: Sequence[Committed]
) -> Iterable[tuple[Committed | None, Committed | None]]:
    for at in range(max(len(one), len(two))):
        yield (one[at] if at < len(one) else None, two[at] if at < len(two) else None)
