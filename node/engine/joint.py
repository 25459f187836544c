"""Applies a JointCommand, which commits one transaction in several databases or in none of them."""

from __future__ import annotations

from collections.abc import Mapping

from google.protobuf.message import DecodeError
from raftstorage.node.engine.commits.apply import CheckedCommit
from raftstorage.node.engine.engine import Engine
from raftstorage.node.engine.store.kv import Change
from raftstorage.node.engine.types import ApplyResult
from raftstorage.node.raft.types import Entry
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.joint import JointPart


class _Participant:
    """One database's commit, from its check until it is written or discarded."""

    def __init__(self, engine: Engine, commit: pb.CommitCommand, *, is_ordinary: bool) -> None:
        self.engine = engine
        self.commit = commit
        self._changes: list[Change]
        self._changes, self._expired_id = engine.begin_entry(is_ordinary_commit=is_ordinary)
        self._is_fragmented = False

    def check(self, entry: Entry) -> CheckedCommit | ApplyResult:
        """Return the argument for `write`, or the result of a commit that is a duplicate or cannot succeed."""
        engine, commit = self.engine, self.commit
        if engine.fragments.open_sequence is not None:
            self._is_fragmented = engine.settle_sequence(entry, pb.Command(commit=commit), self._changes)
        sequence = engine.fragments.open_sequence if self._is_fragmented else None
        return engine.commits.find_duplicate(entry.index, commit) or engine.commits.check(
            entry.index, commit, sequence
        )

    def write(self, index: int, checked: CheckedCommit, changed: list[_Participant]) -> ApplyResult:
        """Commit this participant's transaction. `changed` lists the participants that change objects."""
        joint_part = JointPart(changed.index(self), len(changed)) if len(changed) > 1 and self in changed else None
        result = self.engine.commits.write(index, checked, self._changes, joint_part)
        self.engine.end_entry(self._changes, self._expired_id)
        return result

    def discard(self) -> None:
        if self._is_fragmented:
            self.engine.fragments.abort_sequence(self._changes)
        self.engine.end_entry(self._changes, self._expired_id)


def stage_joint_commit(entry: Entry, engines: Mapping[int, Engine]) -> ApplyResult:
    """Check the commit of every participant, and then write all of them or none. See `Databases.stage`.

    The result's `participants` has the result for each database that still exists.
    """
    try:
        named = pb.Command.FromString(entry.data).joint.participants
    except DecodeError:
        return ApplyResult(entry.index, rejection="malformed command")
    commits = {each.database: each.commit for each in named if each.database in engines}
    is_ordinary = all(engines[number].can_batch_commit for number in commits)
    participants = [_Participant(engines[number], commits[number], is_ordinary=is_ordinary) for number in commits]
    checks = [each.check(entry) for each in participants]
    passed = [each for each in checks if isinstance(each, CheckedCommit)]
    if len(passed) == len(named):
        changed = [each for each, checked in zip(participants, passed, strict=True) if checked.has_records]
        results = [
            each.write(entry.index, checked, changed) for each, checked in zip(participants, passed, strict=True)
        ]
    else:
        for each in participants:
            each.discard()
        duplicate = next((each for each in checks if isinstance(each, ApplyResult) and each.is_duplicate), None)
        results = [
            _discarded_result(entry.index, each.commit.transaction_id, checked, duplicate)
            for each, checked in zip(participants, checks, strict=True)
        ]
    return ApplyResult(entry.index, participants=tuple(zip(commits, results, strict=True)))


def _discarded_result(
    index: int, transaction_id: bytes, checked: CheckedCommit | ApplyResult, duplicate: ApplyResult | None
) -> ApplyResult:
    """Return the result for a participant of an entry that wrote nothing.

    If one participant is a duplicate, all are: each database forgets transaction ids at its own pace.
    """
    if duplicate is not None:
        return duplicate._replace(transaction_id=transaction_id)
    if isinstance(checked, ApplyResult):
        return checked
    return ApplyResult(index, transaction_id, rejection="the commit failed in another database", is_retryable=True)
