"""Mutants that break the atomicity or the progress of joint commits."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping
from contextlib import AbstractContextManager
from typing import Any
from unittest import mock

from raftstorage.node.engine import databases
from raftstorage.node.engine.engine import Engine
from raftstorage.node.engine.joint import stage_joint_commit
from raftstorage.node.engine.types import ApplyResult
from raftstorage.node.raft.types import Entry
from raftstorage.node.service.reads.barriers import ReadBarriers
from raftstorage.node.transactions import joint
from raftstorage.node.transactions.coordinator import Coordinator
from raftstorage.node.transactions.pending import PendingTransaction
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.databases import DEFAULT_DATABASE
from raftstorage.proto.tids import next_tid


def writes_a_participant_before_checking_the_next() -> AbstractContextManager[object]:
    def stage(entry: Entry, engines: Mapping[int, Engine]) -> ApplyResult:
        results: list[tuple[int, ApplyResult]] = []
        for participant in pb.Command.FromString(entry.data).joint.participants:
            alone = pb.Command(joint=pb.JointCommand(participants=[participant])).SerializeToString()
            results += stage_joint_commit(entry._replace(data=alone), engines).participants
        return ApplyResult(entry.index, participants=tuple(results))

    return mock.patch.object(databases, "stage_joint_commit", stage)


def gives_participants_different_tids() -> AbstractContextManager[object]:
    original = joint._joint_command

    def joint_command(participants: Iterable[Any], tid: bytes) -> bytes:
        command = pb.Command.FromString(original(participants, tid))
        last = command.joint.participants[-1].commit
        if not last.fragments:
            last.tid = next_tid(tid)
        return command.SerializeToString()

    return mock.patch.object(joint, "_joint_command", joint_command)


def proposes_with_a_participant_missing() -> AbstractContextManager[object]:
    """Propose the participants that have arrived when the wait for the others times out."""
    original = Coordinator.tick

    def tick(self: Coordinator, now: float) -> None:
        commits = self._joint_commits
        for key, arrived in list(commits._waiting.items()):
            if any(txn.deadline <= now for txn in arrived.values()):
                commits._commit(commits._waiting.pop(key), now)
        original(self, now)

    return mock.patch.object(Coordinator, "tick", tick)


def locks_a_participant_on_arrival() -> AbstractContextManager[object]:
    """Let a participant without a vote wait for its locks, and keep them while it waits for the others."""
    original = Coordinator._join

    def join(self: Coordinator, txn: PendingTransaction, now: float) -> None:
        if not txn.is_vote and (oid := self._locks.try_acquire(txn)) is not None:
            self._enqueue_waiter(txn, oid, now)
        else:
            original(self, txn, now)

    return mock.patch.multiple(Coordinator, _join=join, lock_participant=lambda self, txn: None)


def reads_the_last_tids_in_two_steps() -> AbstractContextManager[object]:
    """Read the last tid of the default database a little earlier than those of the other databases."""
    original = ReadBarriers._report_last_tid
    handle = ReadBarriers.handle

    def handle_in_two_steps(self: ReadBarriers, request: pb.ReadBarrier, responder: Any) -> None:
        def finish(earlier: pb.Event) -> None:
            event = original(self, responder.session, request, pb.Event())
            event.read_point.databases[DEFAULT_DATABASE] = earlier.read_point.databases[DEFAULT_DATABASE]
            responder(event)

        def begin(event: pb.Event) -> None:
            if event.HasField("read_point"):
                asyncio.get_running_loop().call_later(0.01, finish, event)
            else:
                responder(event)

        begin.session, begin.request = responder.session, request
        handle(self, request, begin if request.all_databases else responder)

    return mock.patch.object(ReadBarriers, "handle", handle_in_two_steps)


JOINT_MUTANTS = [
    writes_a_participant_before_checking_the_next,
    gives_participants_different_tids,
    proposes_with_a_participant_missing,
    locks_a_participant_on_arrival,
    reads_the_last_tids_in_two_steps,
]
