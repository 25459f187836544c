"""Reads the keys of a vote or a log entry in time slices, so that its atomic check finds them in a cache.

A prefetch changes nothing but caches. The outcome is the same whether it runs completely, partly or not at all.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import TypeVar

from google.protobuf.message import DecodeError
from raftstorage.node.engine.databases import Databases
from raftstorage.node.engine.engine import Engine
from raftstorage.node.engine.time_budget import LOOKUP_BATCH_SIZE, TimeBudget
from raftstorage.node.engine.types import CommandRejected
from raftstorage.node.raft.types import Entry, EntryKind
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.tids import split_oids

T = TypeVar("T")

#: Makes a few lookups.
Step = Callable[[], object]


class Prefetch:
    """The remaining steps of a prefetch."""

    def __init__(self, budget: TimeBudget, steps: Iterable[Step]) -> None:
        self._budget = budget
        self.steps = deque(steps)

    def advance(self) -> bool:
        """Run steps until the time slice ends, but at least one. Returns whether the prefetch is complete."""
        while self.steps:
            try:  # noqa: SIM105
                self.steps.popleft()()
            except CommandRejected:  # the check will reject the command, too
                pass
            if self._budget.is_spent():
                break
        return not self.steps


def plan_entry(databases: Databases, entry: Entry) -> list[Step]:
    """Return the steps that read the keys of `entry`, which must be the next entry to stage."""
    if databases.batch.is_closed:  # lookups would not see its changes
        databases.batch.write()
    try:
        command = pb.Command.FromString(entry.data if entry.kind is EntryKind.COMMAND else b"")
        if not command.HasField("joint"):
            return _plan_command(databases, command, entry.index)
        commands = [pb.Command(database=each.database, commit=each.commit) for each in command.joint.participants]
        return [step for each in commands for step in _plan_command(databases, each, entry.index)]
    except DecodeError:
        return []


def _plan_command(databases: Databases, command: pb.Command, index: int) -> list[Step]:
    if (engine := databases.engines.get(command.database)) is None:
        return []
    steps: list[Step] = []
    match command.WhichOneof("kind"):
        case "commit":
            steps = plan_transaction(engine, pb.Transaction.FromString(command.commit.transaction))
        case "fragment":
            databases.batch.write()  # a fragment's lookups bypass the serial cache, which has the staged commits
            transaction = pb.Transaction.FromString(command.fragment.transaction)
            records = transaction.records[:]
            oids = sorted([oid for each in records if len(oid := each.oid) == 8])
            steps = _split(engine.commits.begin_prefetch(index, command), oids)
            steps += _plan_serials(engine, transaction.checks) + plan_blobs(engine, records)
        case "collect":
            steps = plan_garbage(engine, split_oids(command.collect.oids))
        case "stand":
            steps = plan_garbage(engine, sorted(command.stand.stand.pack.oids))
        case "tier":
            steps = [partial(engine.tier.prefetch_mark, each) for each in command.tier.tier.mark.blobs]
    if engine.state.orphaned:
        steps += _split(lambda keys: engine.state.store.get_many("records", keys), engine.fragments.list_orphans())
    return steps


def plan_transaction(engine: Engine, transaction: pb.Transaction) -> list[Step]:
    """Return the steps that read what the check of a transaction needs."""
    records = transaction.records[:]
    return _plan_serials(engine, [*records, *transaction.checks[:]]) + plan_blobs(engine, records)


def plan_blobs(engine: Engine, records: Iterable[pb.NewRecord]) -> list[Step]:
    """Return the steps that read the records' uploads, and the older blobs that an undo refers to."""
    return [partial(engine.blobs.prefetch_claim, record) for record in records if record.HasField("blob")]


def plan_garbage(engine: Engine, oids: Sequence[bytes]) -> list[Step]:
    """Return the steps that read the latest record of each of the ascending `oids`."""
    state, oids = engine.state, [oid for oid in oids if len(oid) == 8]
    return _split(lambda some: [state.store.find_neighbors("records", oid + state.last_tid) for oid in some], oids)


def _plan_serials(engine: Engine, objects: Iterable[pb.NewRecord | pb.Check]) -> list[Step]:
    cached = () if engine.state.orphaned else engine.state.serial_cache
    oids = [oid for each in objects if (oid := each.oid) not in cached and len(oid) == 8]
    return _split(engine.reader.current_serials, sorted(oids)) if oids else []


def _split(read: Callable[[Sequence[T]], object], keys: Sequence[T]) -> list[Step]:
    return [partial(read, keys[at : at + LOOKUP_BATCH_SIZE]) for at in range(0, len(keys), LOOKUP_BATCH_SIZE)]
