"""The inputs and outputs of the consensus core.

The core is sans-IO: inputs are method calls, and all effects are returned in an `Output`. A message that must wait
for a disk write is only reachable through the `Persist` that it waits for, so it cannot be sent early by accident.
Frequently created types are NamedTuples, because a frozen dataclass takes five times as long to construct.
"""

from __future__ import annotations

import enum
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import NamedTuple, Protocol

from raftstorage.node.raft.membership import Membership


class EntryKind(enum.IntEnum):
    """The type of `Entry.data`. The values match `raft.proto`."""

    COMMAND = 1
    NOOP = 2
    MEMBERSHIP = 3


class Role(enum.StrEnum):
    FOLLOWER = "follower"
    PRE_CANDIDATE = "pre-candidate"
    CANDIDATE = "candidate"
    LEADER = "leader"
    LEARNER = "learner"


class MessageType(enum.IntEnum):
    """The type of a Raft message. The values match `raft.proto`."""

    PRE_VOTE = 1
    PRE_VOTE_REPLY = 2
    VOTE = 3
    VOTE_REPLY = 4
    APPEND = 5
    APPEND_REPLY = 6
    HEARTBEAT = 7
    HEARTBEAT_REPLY = 8
    TIMEOUT_NOW = 9
    READ_INDEX = 10
    READ_INDEX_REPLY = 11
    SNAPSHOT = 12


#: Marks an empty APPEND that only carries the commit index. The follower replies only if it rejects the message.
COMMIT_ONLY_CONTEXT = 1


class Entry(NamedTuple):
    """A log entry. Indexes start at 1 and have no gaps. `data` is opaque to the core."""

    term: int
    index: int  # type: ignore[assignment]  # not the method of a tuple
    kind: EntryKind
    data: bytes = b""


class HardState(NamedTuple):
    """The state that must be durable before a node responds in a term (Raft paper, figure 2).

    `vote` is 0 if the node has not voted in `term`.
    """

    term: int = 0
    vote: int = 0


class Message(NamedTuple):
    """A Raft message. The fields match `RaftMessage` in `raft.proto`. The core ignores `traces`."""

    type: MessageType
    from_node: int
    to_node: int
    term: int
    log_index: int = 0
    log_term: int = 0
    entries: tuple[Entry, ...] = ()
    commit: int = 0
    reject: bool = False
    hint_index: int = 0
    hint_term: int = 0
    context: int = 0
    transfer: bool = False
    traces: Mapping[int, str] | None = None


@dataclass(frozen=True, slots=True)
class SnapshotBase:
    """The last entry that a durable snapshot covers, and the membership as of that entry."""

    index: int
    term: int
    membership: Membership


@dataclass(frozen=True, slots=True)
class FetchSnapshot:
    """A request to fetch a snapshot from the leader, `from_node`, that covers at least entry `index` of `term`."""

    from_node: int
    index: int
    term: int


class Persist(NamedTuple):
    """One write to the log, and the messages to send once the write is durable.

    The driver must perform these steps in order:

        1. Write `hard_state`, if it is not None.
        2. Write `snapshot` as the new base, if it is not None. Keep later entries only if the log has that entry.
        3. Write `entries`, replacing any existing entries from `entries[0].index` on.
        4. Sync, and call `core.persisted(ticket)`.
        5. Send the messages in `then_send`, in order.

    Tickets are consecutive. Writes must become durable in ticket order, but several may share one sync.
    """

    ticket: int
    hard_state: HardState | None
    entries: tuple[Entry, ...]
    then_send: tuple[Message, ...]
    snapshot: SnapshotBase | None = None


@dataclass(frozen=True, slots=True)
class ReadState:
    """A confirmed read: `request` may be served once the state machine has applied `index`."""

    request: int
    index: int


class RoleChange(NamedTuple):
    """A change of role, term or leader. `leader` is 0 if no leader is known."""

    role: Role
    term: int
    leader: int


class Output(NamedTuple):
    """The effects produced since the last `take_output()`.

    Attributes:
        send: Messages that can be sent immediately.
        persist: Writes to perform, in order, with the messages that wait for them.
        apply: Entries that are committed and locally durable. Each is returned once, in log order.
        reads: Confirmed reads (ReadIndex, thesis 6.4).
        reads_lost: The ids of failed reads, for example after a leader change. The caller should retry.
        role: The latest role change, if any.
        membership: The membership in effect, if an append, a truncation or a snapshot changed it.
        fetch: Set if this node needs a snapshot. Repeated until one is installed or no longer needed.
        more: Whether a batch limit was reached, so that the next call has more to send or apply.
    """

    send: tuple[Message, ...] = ()
    persist: tuple[Persist, ...] = ()
    apply: tuple[Entry, ...] = ()
    reads: tuple[ReadState, ...] = ()
    reads_lost: tuple[int, ...] = ()
    role: RoleChange | None = None
    membership: Membership | None = None
    fetch: FetchSnapshot | None = None
    more: bool = False


@dataclass(frozen=True, slots=True)
class Config:
    """The settings of a RaftCore. Times are in ticks; the driver's tick is 50 ms by default.

    `voters` and `learners` are the node ids of a new cluster, and are used only if no membership is known yet.
    `node_id` must never be reused for another node.
    """

    node_id: int
    voters: frozenset[int] = field(default_factory=frozenset)
    learners: frozenset[int] = field(default_factory=frozenset)
    election_ticks: int = 10  # the election timeout is random in [election_ticks, 2 * election_ticks)
    heartbeat_ticks: int = 1
    max_message_entries: int = 1024
    max_message_bytes: int = 1 << 20
    max_inflight_messages: int = 128
    max_inflight_bytes: int = 8 << 20
    max_apply_bytes: int = 1 << 20  # limit on the entries in one Output.apply; one entry always fits
    piggyback_commit: bool = False  # send the commit index only with entries or after `announce_commit`

    def check(self) -> None:
        """Raise ValueError if the settings are invalid."""
        if self.node_id < 1:
            raise ValueError("node ids must be 1 or greater")
        if not 1 <= self.heartbeat_ticks < self.election_ticks:
            raise ValueError("heartbeat_ticks must be at least 1 and less than election_ticks")
        if min(self.max_message_entries, self.max_inflight_messages, self.max_inflight_bytes) < 1:
            raise ValueError("max_message_entries, max_inflight_messages and max_inflight_bytes must be positive")
        if min(self.max_message_bytes, self.max_apply_bytes) < 0:
            raise ValueError("max_message_bytes and max_apply_bytes must not be negative")


class LogReader(Protocol):
    """Read access to the durable log. Implemented by `node.wal.Wal` and by the tests' in-memory log."""

    def first_index(self) -> int:
        """Return the index of the first available entry, which is 1 if the log was never compacted.

        The core's thread may compact the log between calls to the core. The term of the base (the entry before the
        first) remains available.
        """

    def last_index(self) -> int:
        """Return the index of the last entry, or `first_index() - 1` if the log is empty."""

    def term(self, index: int) -> int:
        """Return the term of the entry or base at `index`, or 0 for index 0.

        Raises IndexError if it is unknown.
        """

    def entries(self, low: int, high: int, max_bytes: int) -> list[Entry]:
        """Return entries with low <= index < high, up to `max_bytes` of data but at least one entry.

        Raises IndexError if an entry is not in the log.
        """


class RandomSource(Protocol):
    """The core's only source of randomness. `random.Random` implements this protocol."""

    def randrange(self, start: int, stop: int) -> int: ...


class NotLeader(Exception):
    """A proposal was made on a node that is not the leader or is transferring leadership."""


class RaftInvariantError(Exception):
    """A Raft safety invariant was violated, such as an attempt to truncate committed entries.

    The node must stop.
    """


class LogDiverged(RaftInvariantError):
    """The leader and this node have committed different entries at `index`.

    One of the two was restored from a copy that is older than the entries it had acknowledged.
    """

    def __init__(self, leader: int, index: int, term: int, own_term: int) -> None:
        has = f"entry {index} of term {term}" if term else f"no entry {index}"
        super().__init__(
            f"logs have diverged: leader {leader} has {has}, but this node committed it with term {own_term}"
        )
        self.leader = leader
        self.index = index
