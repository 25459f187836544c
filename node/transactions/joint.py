"""The leader's side of joint commits, which change several databases atomically. This module does no I/O.

Each database that a transaction changes is a *participant*. The client votes in each database separately, and then
sends a Finish or Commit to each of them with the same joint id. Once all participants have arrived, the leader
proposes a single JointCommand. No prepared state is stored, so no transaction is ever in doubt.

Until the command is proposed, a waiting participant has had no effect, and can be rejected with BUSY at any time.
A participant that arrives as a Commit, because its vote was lost, never waits for a lock. Joint commits therefore
cannot deadlock with each other.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Protocol

from raftstorage.node.raft.types import NotLeader
from raftstorage.node.transactions.errors import busy, failure_event, not_leader
from raftstorage.node.transactions.fragment_writer import FragmentWriter, write_error
from raftstorage.node.transactions.pending import PendingTransaction, Proposal
from raftstorage.proto import MAX_METADATA_BYTES, MAX_PART_BYTES
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.databases import MAX_JOINT_PARTICIPANTS
from raftstorage.proto.tids import next_tid

#: A participant waits for the others for the length of a vote's lease, but at least this long.
MIN_JOIN_TIMEOUT_SECONDS = 2.0
#: Maximum size of a participant, not counting its parts. This bounds the size of the log entry.
MAX_PARTICIPANT_BYTES = MAX_PART_BYTES + 4 * MAX_METADATA_BYTES


class Participant(Protocol):
    """The coordinator of one database, as a joint commit uses it."""

    database: int
    fragment_writer: FragmentWriter

    @property
    def last_assigned_tid(self) -> bytes: ...
    def next_tid(self, seconds_ahead: float = 0.0) -> bytes: ...
    def lock_participant(self, txn: PendingTransaction) -> pb.Failure | None: ...
    def reject_participant(self, txn: PendingTransaction, error: pb.Event, now: float) -> None: ...
    def propose_carried_blobs(self, txn: PendingTransaction) -> None: ...
    def accept_participant(self, txn: PendingTransaction) -> Proposal: ...
    def on_sequence_proposed(self, proposal: Proposal, index: int, tid: bytes) -> None: ...
    def on_sequence_failed(self, proposal: Proposal, error: pb.Event) -> None: ...


class JointCommits:
    """Collects the participants of joint commits, and proposes the commits that are complete.

    A node has one instance, which the coordinators of all its databases share. `propose` appends a command that
    belongs to no single database, and returns its log index or raises NotLeader.
    """

    def __init__(self, propose: Callable[[bytes], int]) -> None:
        self._propose = propose
        # The participants that have arrived, keyed by joint id and number of participants.
        self._waiting: dict[tuple[bytes, int], dict[Participant, PendingTransaction]] = {}

    def add(self, coordinator: Participant, txn: PendingTransaction, now: float) -> None:
        """Add a participant, and propose its joint commit if all participants have arrived."""
        key = _key(txn)
        joint_id, count = key
        if len(joint_id) != 16 or not 2 <= count <= MAX_JOINT_PARTICIPANTS:
            problem = f"needs an id of 16 bytes, and 2 to {MAX_JOINT_PARTICIPANTS} participants"
        elif txn.tid:
            problem = "cannot set its own tid"
        elif len(txn.body) > MAX_PARTICIPANT_BYTES:
            problem = f"must send a participant above {MAX_PART_BYTES} bytes in parts"
        elif coordinator in self._waiting.get(key, ()):
            problem = "can have only one transaction in each database"
        else:
            arrived = self._waiting.setdefault(key, {})
            arrived[coordinator] = txn
            if len(arrived) == count:
                self._commit(self._waiting.pop(key), now)
            return
        coordinator.reject_participant(txn, failure_event(pb.INVALID, f"a joint commit {problem}"), now)

    def withdraw(self, coordinator: Participant, txn: PendingTransaction) -> None:
        """Remove a waiting participant. The others keep waiting, because the client may send it again."""
        arrived = self._waiting.get(_key(txn), {})
        if arrived.get(coordinator) is txn:
            del arrived[coordinator]
            if not arrived:
                del self._waiting[_key(txn)]

    def extend_timeouts(self, seconds: float) -> None:
        """Let all participants wait longer, because the leader has delayed parts that may be a missing one's.

        Two large participants would otherwise take turns to time out while the other is being sent again.
        """
        for arrived in self._waiting.values():
            for txn in arrived.values():
                txn.deadline += seconds

    def _commit(self, participants: dict[Participant, PendingTransaction], now: float) -> None:
        error = _lock_all(participants)
        try:
            if error is None and any(txn.parts is not None for txn in participants.values()):
                _propose_carried_blobs(participants)
                _JointSequence(participants, self._propose).start()
            elif error is None:
                error = self._propose_small(participants)
        except NotLeader:
            error = not_leader()
        if error is not None:
            for coordinator, txn in participants.items():
                coordinator.reject_participant(txn, error, now)

    def _propose_small(self, participants: dict[Participant, PendingTransaction]) -> pb.Event | None:
        """Propose a joint commit without fragments. Returns the failure if it has to wait, or raises NotLeader."""
        tid = _choose_tid(participants)
        if not tid:
            return pb.Event(failure=busy("a large transaction with an earlier tid is being committed; try again"))
        _propose_carried_blobs(participants)
        index = self._propose(_joint_command(participants.items(), tid))
        for coordinator, txn in participants.items():
            coordinator.on_sequence_proposed(coordinator.accept_participant(txn), index, tid)
        return None


class _JointSequence:
    """A joint commit with at least one large participant, which is written to the log in fragments.

    It enters the queues of all its databases' fragment writers together, so that all queues have joint commits in
    the same order. It starts when it is first in every queue. Its tid is then the upper bound for other commits in
    each database. The JointCommand follows the last fragment.
    """

    def __init__(
        self, participants: dict[Participant, PendingTransaction], propose: Callable[[bytes], int]
    ) -> None:
        self._propose = propose
        self._proposals = {
            coordinator: coordinator.accept_participant(txn) for coordinator, txn in participants.items()
        }
        self._tid = b""
        self.writers = [coordinator.fragment_writer for coordinator in participants]

    def start(self) -> None:
        for coordinator, proposal in self._proposals.items():
            coordinator.fragment_writer.joint_sequences[proposal] = self
            coordinator.fragment_writer.queue.append(proposal)
        self.writers[0].fill_window()

    def advance(self) -> bool:
        """Propose as many entries as the windows allow. Returns True if the commit has left the queues."""
        if any(each.fragment_writer.queue[0] is not proposal for each, proposal in self._proposals.items()):
            return False
        error = next(filter(None, (writer.blocking_error() for writer in self.writers)), None)
        if error is None:
            try:
                return self._propose_entries()
            except (NotLeader, OSError) as failed:
                error = write_error(failed)
        self.fail(error)
        return True

    def fail(self, error: pb.Event) -> None:
        """Remove the commit from all queues, and respond to its participants with `error`."""
        for coordinator, proposal in self._proposals.items():
            coordinator.fragment_writer.remove(proposal)
            coordinator.on_sequence_failed(proposal, error)

    def _propose_entries(self) -> bool:
        if not self._tid:
            seconds = sum(each.txn.estimated_seconds for each in self._proposals.values())
            self._tid = max(coordinator.next_tid(seconds) for coordinator in self._proposals)
            for writer in self.writers:
                writer.tid = self._tid
        written = [writer.propose_interleavable_fragments() for writer in self.writers]
        if not all(written):
            return False
        for writer in self.writers:
            writer.propose_final_fragments()
        transactions = [(coordinator, proposal.txn) for coordinator, proposal in self._proposals.items()]
        index = self._propose(_joint_command(transactions, self._tid))
        for coordinator, proposal in self._proposals.items():
            coordinator.fragment_writer.complete(index)
            coordinator.on_sequence_proposed(proposal, index, self._tid)
        return True


def _key(txn: PendingTransaction) -> tuple[bytes, int]:
    if txn.joint is None:
        raise AssertionError("the transaction is not a participant of a joint commit")
    return txn.joint.id, txn.joint.participants


def _lock_all(participants: dict[Participant, PendingTransaction]) -> pb.Event | None:
    """Lock the objects of the participants that have no vote. Returns the failure if an object is locked."""
    for coordinator, txn in participants.items():
        if not txn.is_vote and (locked := coordinator.lock_participant(txn)) is not None:
            return pb.Event(failure=locked)
    return None


def _propose_carried_blobs(participants: dict[Participant, PendingTransaction]) -> None:
    for coordinator, txn in participants.items():
        if txn.carried_blobs:
            coordinator.propose_carried_blobs(txn)


def _choose_tid(coordinators: Iterable[Participant]) -> bytes:
    """Return a tid that follows the last tid of each database, and precedes any large transaction being written.

    Returns b"" if there is no such tid.
    """
    coordinators = list(coordinators)
    tid = max(each.next_tid() for each in coordinators)
    bound = min((each.fragment_writer.tid for each in coordinators if each.fragment_writer.tid), default=b"")
    if not bound or tid < bound:
        return tid
    tid = next_tid(max(each.last_assigned_tid for each in coordinators))
    return tid if tid < bound else b""


def _joint_command(participants: Iterable[tuple[Participant, PendingTransaction]], tid: bytes) -> bytes:
    command = pb.Command()
    for coordinator, txn in participants:
        commit = command.joint.participants.add(database=coordinator.database).commit
        commit.transaction_id, commit.tid, commit.transaction = txn.transaction_id, tid, txn.body
        commit.fragments = txn.part_count
    return command.SerializeToString()
