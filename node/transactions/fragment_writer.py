"""Writes large transactions to the log, one transaction at a time and a few fragments at a time.

Other commits are interleaved with the fragments, so they only wait for the fragments that are already in the log.
Only the fragments that are in the log but not yet applied are held in memory.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from typing import Protocol

from raftstorage.node.raft.types import NotLeader
from raftstorage.node.replica.admission import Amount
from raftstorage.node.replica.budgets import Budget, Share
from raftstorage.node.transactions.errors import failure_event, leadership_lost
from raftstorage.node.transactions.pending import Proposal
from raftstorage.proto import storage_pb2 as pb

#: Maximum number and total size of the fragments that are in the log but not yet applied, in all databases.
WINDOW_FRAGMENTS, WINDOW_BYTES = 8, 2 << 20


class SequenceListener(Protocol):
    """Callbacks for the progress of a transaction's fragment sequence. The coordinator implements them."""

    def start_sequence(self, proposal: Proposal) -> bytes:
        """Return the tid for the transaction that is about to be written."""

    def on_sequence_proposed(self, proposal: Proposal, index: int, tid: bytes) -> None:
        """Record that the transaction's CommitCommand was appended to the log."""

    def on_sequence_failed(self, proposal: Proposal, error: pb.Event) -> None:
        """Record that the transaction has failed. Its CommitCommand will never be appended."""


class JointSequence(Protocol):
    """A large joint commit, which several writers write together. See joint.py."""

    writers: list[FragmentWriter]

    def advance(self) -> bool:
        """Propose as many entries as the windows allow. Returns True if the commit has left the queues."""

    def fail(self, error: pb.Event) -> None:
        """Remove the commit from all queues, and respond to its participants with `error`."""


def write_error(error: NotLeader | OSError) -> pb.Event:
    """Return the response for a transaction whose fragments could not be proposed."""
    return failure_event(pb.STORAGE_FULL, str(error)) if isinstance(error, OSError) else leadership_lost()


class FragmentWriter:
    """Proposes the fragments of queued transactions, with a sliding window for flow control.

    `blocking_error()` returns a failure if large transactions cannot proceed right now, otherwise None. `window`
    is the maximum number of unapplied fragments. The writers of all databases share the window through `budget`.
    """

    def __init__(
        self,
        listener: SequenceListener,
        propose_many: Callable[[Sequence[bytes]], int],
        blocking_error: Callable[[], pb.Event | None] = lambda: None,
        budget: Budget | None = None,
    ) -> None:
        self.window = WINDOW_FRAGMENTS
        self._listener = listener
        self._propose_many = propose_many
        self.blocking_error = blocking_error
        #: Transactions that are not completely in the log yet. The first is being written.
        self.queue: deque[Proposal] = deque()
        #: The joint commit of each queued transaction that is a participant of one.
        self.joint_sequences: dict[Proposal, JointSequence] = {}
        self._sent = 0  # number of fragments proposed for the current transaction
        #: Sizes of the entries that are in the log but not yet applied, by log index.
        self.unapplied: dict[int, int] = {}
        self._window_use = Share(budget)
        #: Tid of the transaction being written, or b"" if there is none. Until it is complete, all other commits
        #: must get lower tids.
        self.tid = b""

    def add(self, proposal: Proposal) -> None:
        self.queue.append(proposal)
        self.fill_window()

    def on_applied(self, index: int) -> None:
        """Free the window space of an applied entry. Entries that this writer did not propose are ignored."""
        size = self.unapplied.pop(index, None)
        if size is not None:
            self._window_use.remove(size)

    def clear(self) -> None:
        """Drop all state after leadership was lost. The coordinator responds to the waiting clients."""
        for sequence in list(self.joint_sequences.values()):
            sequence.fail(leadership_lost())
        self.queue.clear()
        self.unapplied.clear()
        self._window_use.clear()
        self._sent = 0
        self.tid = b""

    def remove(self, proposal: Proposal) -> None:
        """Remove a transaction from the queue, whether or not it is being written."""
        if self.queue[0] is proposal:
            self._sent = 0
            self.tid = b""
        self.queue.remove(proposal)
        self.joint_sequences.pop(proposal, None)

    def fill_window(self) -> None:
        """Propose fragments until the window is full or the queue is empty."""
        writers = [self]  # a joint commit that leaves the queues lets the writers of other databases continue
        while writers:
            writer = writers.pop()
            while writer.queue and writer._has_room:
                sequence = writer.joint_sequences.get(writer.queue[0])
                if sequence is None:
                    writer._advance(writer.queue[0])
                elif sequence.advance():
                    writers += sequence.writers
                else:
                    break

    @property
    def _has_room(self) -> bool:
        return self._window_use.fits_window(Amount(self.window, WINDOW_BYTES))

    def _advance(self, proposal: Proposal) -> None:
        """Propose the next entries of the first transaction in the queue."""
        rejection = self.blocking_error()
        if rejection is None and not self.tid:
            self.tid = self._listener.start_sequence(proposal)
        try:
            if rejection is None and self.propose_interleavable_fragments():
                txn, tid = proposal.txn, self.tid
                end = pb.CommitCommand(
                    transaction_id=txn.transaction_id, tid=tid, transaction=txn.body, fragments=txn.part_count
                )
                commands = [*self._final_fragments(), pb.Command(commit=end).SerializeToString()]
                index = self._propose_many(commands) + len(commands) - 1
                self.complete(index)
                self._listener.on_sequence_proposed(proposal, index, tid)
        except (NotLeader, OSError) as error:
            rejection = write_error(error)
        if rejection is not None:
            self.remove(proposal)
            self._listener.on_sequence_failed(proposal, rejection)

    def propose_interleavable_fragments(self) -> bool:
        """Propose the current transaction's fragments without read checks, as far as the window allows.

        Returns True if all of them are in the log, and the window has room for the remaining entries. Raises
        NotLeader if this node is not the leader, and OSError if the spool file cannot be read.
        """
        parts = self.queue[0].txn.parts
        while parts is not None and self._sent < parts.interleavable_count and self._has_room:
            command = parts.command(self._sent, self.tid, allows_interleaving=True)
            self.unapplied[self._propose_many([command])] = len(command)
            self._window_use.add(len(command))
            self._sent += 1
        return self._has_room

    def propose_final_fragments(self) -> None:
        """Propose the current transaction's fragments with read checks. Its commit must follow immediately."""
        if commands := self._final_fragments():
            self._propose_many(commands)

    def complete(self, index: int) -> None:
        """Record that the current transaction's commit was appended at log index `index`."""
        self.unapplied[index] = 0
        self._window_use.add(0)
        self.remove(self.queue[0])

    def _final_fragments(self) -> list[bytes]:
        parts = self.queue[0].txn.parts
        return [] if parts is None else [parts.command(each, self.tid) for each in range(self._sent, len(parts))]
