"""The driver's read-only view (role, log positions, membership, listeners) and the interfaces it depends on."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Protocol

from raftstorage.node.engine.databases import Databases
from raftstorage.node.engine.engine import Engine
from raftstorage.node.engine.types import ApplyResult
from raftstorage.node.raft.core import RaftCore
from raftstorage.node.raft.membership import Membership
from raftstorage.node.raft.quorum import has_quorum
from raftstorage.node.raft.types import Config, Entry, FetchSnapshot, Message, Role, RoleChange
from raftstorage.node.replica.admission import Amount, PendingIO
from raftstorage.node.replica.apply import Applier
from raftstorage.node.replica.log_writer import DurableLog
from raftstorage.node.replica.retention import needed_index

#: A leader hears from each follower many times per second. A follower that is silent for this long is hung or
#: unreachable.
UNRESPONSIVE_SECONDS = 3.0

AppliedListener = Callable[[Sequence[tuple[Entry, ApplyResult]]], None]


class Transport(Protocol):
    """Sends messages to peers. Messages may be lost, duplicated or reordered. `send` never blocks."""

    def send(self, message: Message) -> None: ...
    async def start(self) -> None: ...
    async def stop(self) -> None: ...


class ReplicatedLog(Protocol):
    """The log that a leader proposes commands to. The driver implements it.

    The `propose` methods return the log index of the first command, or raise NotLeader.
    """

    @property
    def term(self) -> int: ...
    @property
    def last_index(self) -> int: ...
    def propose(self, data: bytes) -> int: ...
    def commit_inline(self, data: bytes) -> ApplyResult | None: ...
    def propose_many(self, data: Sequence[bytes]) -> int: ...


class Observer(Protocol):
    """Receives the driver's measurements, in seconds. `NodeMetrics` implements it.

    The sync measurement is reported from the log writer's thread.
    """

    def synced(self, seconds: float, writes: int) -> None: ...
    def proposed(self, commands: int) -> None: ...
    def committed(self, seconds: tuple[float, float], /) -> None:
        """Record an inline commit. `seconds` holds the time to sync it and the time to apply it."""

    def applied_batch(self, seconds: float, transactions: int) -> None: ...
    def lagged(self, seconds: float) -> None: ...
    def role_changed(self) -> None: ...


@dataclass(frozen=True, slots=True)
class PeerState:
    """A peer's replication progress. The values are zero or empty unless this node is the leader."""

    node_id: int
    match_index: int = 0
    state: str = ""
    is_catching_up: bool = False

    @property
    def is_known(self) -> bool:
        """Whether the leader knows the peer's log position. A newly elected leader does not know it yet."""
        return self.match_index > 0 or self.state != "probe"


class Listeners:
    """The listener lists that both the driver and its view for one database have."""

    def __init__(self) -> None:
        #: The number of transactions applied since the node started, without those that its log had by then.
        self.transactions = 0
        #: Called on the loop immediately after entries are applied, before any other callback can run.
        self.on_applied: list[AppliedListener] = []
        #: Called after the `on_applied` listeners, if the entries include anything other than transaction commits.
        self.on_others_applied: list[AppliedListener] = []
        self.on_role: list[Callable[[RoleChange], None]] = []
        #: Called when this node is the leader and has applied the no-op entry of its term.
        self.on_ready: list[Callable[[], None]] = []
        #: Called on the leader when commands are appended, with the log index of the first and the commands.
        self.on_proposed: list[Callable[[int, Sequence[bytes]], None]] = []
        #: Called when the effective membership changes, whether or not the change is committed.
        self.on_membership: list[Callable[[Membership], None]] = []
        #: Called when a snapshot has replaced the state of the databases.
        self.on_installed: list[Callable[[], None]] = []

    def notify_applied(self, applied: Sequence[tuple[Entry, ApplyResult]], replayed_index: int = 0) -> int:
        """Call the listeners for newly applied entries, and return the number of new transactions.

        The entries up to `replayed_index` are not new: a restart applies them again.
        """
        for listener in tuple(self.on_applied):  # iterate over a copy: a listener may remove itself
            listener(applied)
        transactions = others = 0
        for entry, outcome in applied:
            is_new = entry.index > replayed_index
            if outcome.tid is None:
                others += 1
                if outcome.participants and is_new:
                    transactions += sum(
                        each.tid is not None and not each.is_duplicate for _, each in outcome.participants
                    )
            elif is_new and not outcome.is_duplicate:
                transactions += 1
        if others:
            for listener in self.on_others_applied:
                listener(applied)
        self.transactions += transactions
        return transactions


class DriverView(Listeners):
    """The read-only part of `Driver`: its state and its listener lists. Only the driver sets the attributes."""

    config: Config
    databases: Databases
    #: The engine of the default database.
    engine: Engine
    pending_io: PendingIO
    tick_seconds: float
    _applier: Applier
    _core: RaftCore
    _wal: DurableLog
    _ready_term: int
    _running: bool

    def __init__(self) -> None:
        super().__init__()
        #: Called, possibly repeatedly, while this node needs a snapshot from the leader.
        self.on_fetch: list[Callable[[FetchSnapshot], None]] = []
        #: Called after a catalog entry is applied, and after a snapshot is installed but before `on_installed`.
        self.on_catalog: list[Callable[[], None]] = []
        #: Called after each Raft tick, with the event loop's time.
        self.on_tick: list[Callable[[float], None]] = []
        #: The open `DatabaseDriver` of each database, by number. They are notified after the listeners above.
        self.views: dict[int, Listeners] = {}
        self._after_apply: list[Callable[[], None]] = []
        self._uncommitted = UncommittedAge()

    def call_after_apply(self, callback: Callable[[], None]) -> None:
        """Call `callback` once, after the next entries are applied, whichever database they are for."""
        self._after_apply.append(callback)

    @property
    def node_id(self) -> int:
        return self.config.node_id

    @property
    def role(self) -> Role:
        return self._core.role

    @property
    def term(self) -> int:
        return self._core.term

    @property
    def leader(self) -> int:
        """The node id of the known leader, or 0 if no leader is known."""
        return self._core.leader

    @property
    def is_log_confirmed(self) -> bool:
        """Whether a leader's log has matched this node's committed entries. See `Leader.is_unconfirmed`."""
        return self._core.is_log_confirmed

    @property
    def membership(self) -> Membership:
        """The effective membership: the latest in the log, whether or not it is committed."""
        return self._core.membership

    @property
    def committed_membership(self) -> Membership:
        """The latest committed membership.

        Its timeline id is permanent, whereas the id in `membership` may be lost if the leader changes.
        """
        return self._core.configurations.committed

    @property
    def has_leader_contact(self) -> bool:
        """Whether this node is the leader or has heard from the leader within an election timeout."""
        return self._core.has_live_leader

    @property
    def is_pristine(self) -> bool:
        """Whether the node has no log entries and knows no leader. It may have voted in an election."""
        return not self.last_index and not self.leader

    @property
    def was_removed(self) -> bool:
        """Whether this node's log shows that it was removed. False until the log reaches the node's admission."""
        membership = self.membership
        return self.node_id <= membership.highest_id and membership.member(self.node_id) is None

    @property
    def membership_index(self) -> int:
        """The log index of the entry that set `membership`, or 0 if it comes from bootstrap or from a snapshot."""
        return self._core.membership_index

    @property
    def first_index(self) -> int:
        """The index of the log's first entry. Older entries have been compacted."""
        return self._wal.first_index()

    def stall_seconds(self, node: int) -> float:
        """Return how long a node has had entries to store without storing any.

        For this node, that is the time since a pending log write last made progress. For a peer, only the leader
        knows it, and a network that loses the entries has the same effect as a stalled disk.
        """
        if node == self.node_id:
            return self._core.outbox.stalled_ticks * self.tick_seconds
        follower = self._core.peers.get(node)
        return 0.0 if follower is None else follower.stalled_ticks * self.tick_seconds

    @property
    def is_disk_behind(self) -> bool:
        """Whether other nodes have committed entries that are not on this node's disk yet."""
        return self._core.commit_index > self._core.log.stable

    @property
    def is_disk_stalled(self) -> bool:
        """See `RaftCore.is_disk_stalled`."""
        return self._core.is_disk_stalled

    @property
    def is_transferring(self) -> bool:
        """Whether this node is transferring its leadership."""
        return bool(self._core.transferring_to)

    @property
    def uncommitted_seconds(self) -> float:
        """The age of the oldest log entry that is not committed and applied yet, or 0 if there is none."""
        return self._uncommitted.seconds if self.last_index > self.applied_index else 0.0

    @property
    def log_bytes(self) -> int:
        """The size of the log on disk."""
        return self._wal.bytes_on_disk()

    @property
    def last_index(self) -> int:
        return self._core.last_index

    @property
    def commit_index(self) -> int:
        return self._core.commit_index

    @property
    def applied_index(self) -> int:
        return self.databases.applied_index

    @property
    def backlog(self) -> Amount:
        """The number of appended but unapplied entries, and the size of those that this node proposed."""
        entries = self._core.log.last_index - self.databases.shared.applied_index
        return Amount(entries, self.pending_io.proposed_bytes)

    @property
    def may_write(self) -> bool:
        """Whether the engine can be written now: applying is not paused, and a write would not stall."""
        return self._applier.may_write

    @property
    def running(self) -> bool:
        return self._running

    @property
    def is_ready_leader(self) -> bool:
        """Whether this node is the leader and has applied its term's no-op, and thus all earlier commits."""
        return self._core.role is Role.LEADER and self._ready_term == self._core.term

    def can_read_with_witnesses(self, witnesses: Iterable[int]) -> bool:
        """Return whether this node has applied every commit, provided that `witnesses` are still in its term.

        While no membership change is in progress, the next leader needs the vote of this node or of a witness.
        """
        core = self._core
        return (
            self._running
            and self.is_ready_leader
            and core.membership_index <= core.commit_index <= self.applied_index  # a follower can apply first
            and len(core.voters) == 1
            and has_quorum(core.voters, {core.node_id, *witnesses})
        )

    def quorum_voter_sets(self) -> tuple[frozenset[int], ...]:
        """Return the sets of voters. The leader needs a majority in every set.

        The result is empty if this node is not the leader.
        """
        return self._core.voters if self._core.role is Role.LEADER else ()

    def is_peer_unresponsive(self, node: int) -> bool:
        """Return whether this node is the leader and has not heard from follower `node` for a long time.

        The connection state does not show this, because the kernel keeps a hung process's connections open.
        """
        follower = self._core.peers.get(node) if self._core.role is Role.LEADER else None
        return follower is not None and follower.silent_ticks * self.tick_seconds > UNRESPONSIVE_SECONDS

    def is_peer_live(self, node: int) -> bool:
        """Return whether this node is the leader, and follower `node` has responded within an election timeout."""
        follower = self._core.peers.get(node)
        return follower is not None and follower.is_live(self.config.election_ticks)

    def transfer_candidates(self, connected: Callable[[int], bool]) -> dict[int, int]:
        """Return the connected voters that could take over leadership, each with its match index.

        The result is empty if this node is not the leader.
        """
        if self._core.role is not Role.LEADER:
            return {}
        voters = self._core.membership.voters
        return {
            node: peer.match for node, peer in self._core.progress().items() if node in voters and connected(node)
        }

    def needed_index(self, seconds: float, sent: Callable[[int], int | None]) -> int | None:
        """Return the index after which some follower still needs the log. See `retention.needed_index`.

        Returns None if this node is not the leader.
        """
        if self._core.role is not Role.LEADER:
            return None
        ticks = int(seconds / self.tick_seconds)
        return needed_index(self._core.progress(), ticks, self._wal.first_index() - 1, sent)

    def missing_bytes(self, match: int) -> int:
        """Return how many bytes of the log a follower with match index `match` is missing."""
        return self._wal.bytes_after(match)

    def peers(self) -> list[PeerState]:
        """Return the state of every other member."""
        core = self._core
        progress = core.progress() if core.role is Role.LEADER else {}
        peers = []
        for node in sorted(core.membership.ids - {self.node_id}):
            known = progress.get(node)
            if known is None:
                peers.append(PeerState(node))
            else:
                is_catching_up = known.match < known.catch_up_index
                peers.append(PeerState(node, known.presumed_match, str(known.state), is_catching_up))
        return peers


class UncommittedAge:
    """Samples the end of the log while entries are waiting. The age is accurate to one sampling interval.

    An entry counts until it is applied, because its client gets no response before that. The age carries over a
    change of leader, so that repeated elections do not hide an outage.
    """

    def __init__(self) -> None:
        self._samples: deque[tuple[int, float]] = deque()  # the log's last index, and when it was first seen
        #: The age in seconds at the last sample, or 0 if no entry was waiting. May be read from any thread.
        self.seconds = 0.0

    def sample(self, now: float, last_index: int, applied_index: int) -> None:
        samples, since = self._samples, now
        while samples and samples[-1][0] > last_index:  # a new leader has truncated the log
            since = samples.pop()[1]
        if not samples or samples[-1][0] < last_index:
            samples.append((last_index, since))
        while samples and samples[0][0] <= applied_index:
            samples.popleft()
        self.seconds = now - samples[0][1] if samples else 0.0
