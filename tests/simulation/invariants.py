"""Invariants that must always hold: Raft's safety properties, and the agreement of the state machines."""

from __future__ import annotations

import copy
from collections import Counter, defaultdict
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from raftstorage.node.engine.addressing import database_number
from raftstorage.node.engine.blob_data.linked_files import LinkedFiles
from raftstorage.node.engine.types import ApplyResult, EngineError
from raftstorage.node.raft.membership import Membership
from raftstorage.node.raft.types import Entry, LogDiverged, Message, MessageType, Persist, Role, RoleChange
from raftstorage.node.wal import Wal, WalError

from tests.simulation.disk import LOG
from tests.simulation.membership_invariants import MembershipChecker, is_quorum
from tests.simulation.world import Violation

if TYPE_CHECKING:
    from tests.simulation.node import SimNode
    from tests.simulation.world import World

#: The checker's attributes that describe the cluster's history, and that a restore reverts. The others are per
#: node.
TIMELINE_ATTRIBUTES = ("leaders", "committed", "committed_in", "digests", "members", "_term", "_votes")


def _last_tids(node: SimNode) -> dict[int, bytes]:
    return {number: engine.last_tid for number, engine in node.state.engines.items()}


def _is_digest_due(index: int) -> bool:
    return index % (1 << max(5, index.bit_length() - 3)) == 0


class InvariantChecker:
    """Observes all nodes, and raises Violation if an invariant is broken. `founders` are the initial voters."""

    def __init__(self, world: World, founders: Sequence[int]) -> None:
        self._world = world
        self._rng = world.random("watcher")
        self.nodes: dict[int, SimNode] = {}
        self.leaders: dict[int, int] = {}  # term -> node
        self.committed: list[Entry] = []  # entries as first applied on any node
        self.committed_in: list[int] = []  # for each entry, the highest term known at its commit
        self.digests: dict[int, bytes] = {}  # applied index -> digest
        self.crashes: Counter[str] = Counter()
        self.members = MembershipChecker(founders)
        self.snapshots = 0  # number of installed snapshots
        self._copies: set[tuple[str, bytes]] = set()
        self._term = 0
        self._votes: dict[tuple[int, int], int] = {}  # (voter, term) -> candidate
        self._commit: dict[int, int] = {}  # node -> commit index in this incarnation
        self._told: dict[int, int] = {}  # the highest commit index that a leader has sent to each node
        self._applied: dict[int, int] = {}  # node -> applied index in this incarnation
        self._tids: dict[int, dict[int, bytes]] = {}  # node -> database number -> last tid
        self._unreported: defaultdict[int, dict[int, Entry]] = defaultdict(dict)  # node -> index -> entry
        self.linked: set[int] = set()  # indexes of the entries whose blob chunks a node has linked
        self.committed_before_restore: list[Entry] = []
        self.preserved_index = 0  # entries up to this index must survive the restore
        #: The commit index in the copy of each restored node that has applied nothing beyond it. Its log may have
        #: diverged.
        self.unconfirmed_copies: dict[int, int] = {}
        self.diverged_nodes: set[int] = set()

    # ---- restores --------------------------------------------------------------------------------------

    def save_state(self) -> dict[str, Any]:
        """Return the current state, for `on_restore`."""
        return {name: copy.deepcopy(getattr(self, name)) for name in TIMELINE_ATTRIBUTES}

    def on_restore(self, known: dict[str, Any]) -> None:
        """Revert to `known`, the state when the first copy was taken. Entries committed by then must survive."""
        self.committed_before_restore = self.committed
        for name, value in known.items():
            setattr(self, name, value)
        self.preserved_index = len(self.committed)
        self._told.clear()
        self.unconfirmed_copies = dict.fromkeys(self.nodes, 0)

    def _adopt_timeline(self, node: SimNode) -> None:
        """Treat the entries in the node's restored copy as committed, because the node continues from them."""
        for entry in self.committed_before_restore[self.preserved_index : self.unconfirmed_copies.pop(node.id)]:
            self._check_committed(node, entry)

    def _adopt_snapshot(self, node: SimNode) -> None:
        """Treat the entries in the snapshot that the node has installed as committed, if a copy had them."""
        applied = node.engine.applied_index
        if len(self.committed) < applied <= max(self.unconfirmed_copies.values(), default=0):
            for entry in self.committed_before_restore[
                len(self.committed) : applied
            ]:  # the restored leader's history survives
                self._check_committed(node, entry)
        if applied > len(self.committed):
            raise Violation(f"{node.name} installs a snapshot at entry {applied}, which no node has applied")
        self.unconfirmed_copies.pop(node.id, None)

    # ---- events from nodes -----------------------------------------------------------------------------

    def on_log_opened(self, node: SimNode) -> None:
        """Keep the entries that no node has reported yet, because the recovery may apply and compact them."""
        first, last = max(len(self.committed) + 1, node.wal.first_index()), node.wal.last_index()
        if first <= last:
            self._unreported[node.id] |= {each.index: each for each in node.wal.entries(first, last + 1, 1 << 30)}

    def on_started(self, node: SimNode) -> None:
        self._commit[node.id] = node.driver.commit_index
        self._applied[node.id] = node.engine.applied_index
        self._tids[node.id] = _last_tids(node)
        if 0 < self.unconfirmed_copies.get(node.id, 0) < node.engine.applied_index == node.wal.first_index() - 1:
            self._adopt_snapshot(node)  # the start has completed an interrupted installation
        if node.id in self.unconfirmed_copies:
            self.unconfirmed_copies[node.id] = self.unconfirmed_copies[node.id] or node.driver.commit_index
            return
        # The recovery has applied these entries, or the previous incarnation died before it reported them.
        for index in range(len(self.committed) + 1, node.engine.applied_index + 1):
            if index not in self._unreported[node.id]:
                raise Violation(f"{node.name} starts with entry {index} applied, which its log never had")
            self._check_committed(node, self._unreported[node.id][index])
        self._compare_digest(node)
        self._check_hint(node)

    def _check_hint(self, node: SimNode) -> None:
        """Check that the commit hint of a starting node covers only entries that a node has applied."""
        applied, hinted = node.engine.applied_index, node.driver.commit_index
        if node.wal.entries(applied + 1, hinted + 1, 1 << 30) != self.committed[applied:hinted]:
            raise Violation(f"the commit hint of {node.name} commits entry {hinted}, which is not committed")

    def on_installed(self, node: SimNode) -> None:
        """Check a node that has replaced its state with a snapshot."""
        self.snapshots += 1
        applied = node.engine.applied_index
        if node.is_repairing:
            if applied != self._applied[node.id]:
                raise Violation(f"a repair takes {node.name} from entry {self._applied[node.id]} to {applied}")
        elif applied <= self._applied[node.id]:
            raise Violation(f"a snapshot takes {node.name} back to entry {applied}")
        self._adopt_snapshot(node)
        self._applied[node.id] = applied
        self._tids[node.id] = _last_tids(node)
        self._compare_digest(node)
        self.members.check(node)

    def on_checkpoint(self, node: SimNode, directory: str, digest: bytes) -> None:
        """Record a checkpoint, so that a node that fetches it as `directory` can be checked for the same files."""
        if node.id not in self.unconfirmed_copies:  # a restored copy only counts once another node installs it
            self._compare_digest(node)
        self._copies.add((directory, digest))

    def on_transferred(self, node: SimNode, digest: bytes) -> None:
        """Check that a completed transfer has not altered the files, even if the node rejects them later."""
        if all(each != digest for _, each in self._copies):
            raise Violation(f"{node.name} completes a transfer of files that match no checkpoint")

    def on_fetched(self, node: SimNode, directory: str, digest: bytes) -> None:
        """Check that the fetched snapshot matches a checkpoint. A repair may store it under a spare name."""
        names = {name for name, each in self._copies if each == digest}
        if not (directory in names or (names and node.is_repairing)):
            raise Violation(f"{node.name} accepts files for {directory} that match no checkpoint")

    def on_died(self, node: SimNode) -> None:
        self._commit.pop(node.id, None)

    def on_start_failed(self, node: SimNode) -> None:
        """Check that a node only rejects its directory if the disk has corrupted it."""
        if not node.is_corrupt:
            raise Violation(f"{node.name} rejects an intact directory: {node.permanent_failure}")

    def on_fatal_error(self, node: SimNode, error: BaseException) -> None:
        """Check a node's fatal error. Only disk corruption or a diverged log after a restore may cause one."""
        if isinstance(error, Violation):
            raise error
        if isinstance(error, LogDiverged) and self.preserved_index < error.index <= self.unconfirmed_copies.get(
            node.id, 0
        ):
            node.permanent_failure = str(error)
            self.diverged_nodes.add(node.id)
            return
        if not node.permanent_failure and not node.is_corrupt:
            raise Violation(f"{node.name} exits with a fatal error: {error!r}") from error

    def on_written(self, node: SimNode, batch: Sequence[Persist]) -> None:
        """Check a log write, and occasionally verify that it would survive a power cut."""
        self.check_state(node)
        if self._rng.random() < 0.05:
            self._check_durable(node, batch[-1].entries)

    def check_state(self, node: SimNode) -> None:
        """Check that the applied index is not ahead of the log, which a restart must never find."""
        applied, last = node.engine.applied_index, node.wal.last_index()
        if applied > last:
            raise Violation(f"the state of {node.name} holds entry {applied}, its log ends at {last}")

    def on_elected(self, node: SimNode, change: RoleChange) -> None:
        known = self.leaders.setdefault(change.term, node.id)
        if known != node.id:
            raise Violation(f"election safety: nodes {known} and {node.id} both lead in term {change.term}")
        core = node.driver._core
        granted = {voter for (voter, term), to in self._votes.items() if (term, to) == (change.term, node.id)}
        self.members.check_election(node, granted | {node.id})
        self.members.check(node)
        for entry, term in zip(self.committed, self.committed_in, strict=True):
            if term >= change.term or entry.index < core.log.base:
                continue
            if not core.log.matches(entry.index, entry.term):
                raise Violation(
                    f"leader completeness: {node.name} leads in term {change.term} without entry "
                    f"{entry.index} of term {entry.term}, committed in term {term} or before"
                )

    def on_send(self, message: Message) -> None:
        """Check a message before it is sent."""
        node = self.nodes[message.from_node]
        if message.type is MessageType.APPEND:
            self.members.check_sent(node, message.entries, self._is_safe)
            self._told[message.to_node] = max(self._told.get(message.to_node, 0), message.commit)
        elif message.type is MessageType.APPEND_REPLY and not message.reject:
            if message.term == node.driver.term and message.log_index > node.wal.last_index():
                raise Violation(f"{node.name} acknowledges entry {message.log_index} before it is on its disk")
        elif message.type is MessageType.VOTE:
            self._record_vote(message, message.from_node)
        elif message.type is MessageType.VOTE_REPLY and not message.reject:
            self._record_vote(message, message.to_node)

    def _record_vote(self, message: Message, candidate: int) -> None:
        known = self._votes.setdefault((message.from_node, message.term), candidate)
        if known != candidate:
            raise Violation(f"n{message.from_node} votes for n{known} and n{candidate} in term {message.term}")

    def on_applied(self, node: SimNode, entries: Sequence[tuple[Entry, ApplyResult]]) -> None:
        driver = node.driver
        self._term = max(self._term, driver.term)
        before, commit = self._commit.get(node.id, 0), driver.commit_index
        if commit < before:
            raise Violation(f"the commit index of {node.name} goes back to {commit}")
        # Check only what the leader has just committed. Compacted entries were applied earlier, and a sole voter
        # can lead before it has applied what its predecessor committed.
        known = max(before, driver._core.log.base, self._told.get(node.id, 0))
        newly = commit > known and driver.role is Role.LEADER
        if newly and driver._core.log.term(commit) != driver.term:
            raise Violation(f"{node.name} leads in term {driver.term} and commits an older term's entry {commit}")
        self._commit[node.id] = commit
        for entry, outcome in entries:
            if entry.index != self._applied[node.id] + 1:
                raise Violation(f"{node.name} applies entry {entry.index} after {self._applied[node.id]}")
            self._applied[node.id] = entry.index
            if not node.log_has(entry):
                raise Violation(f"{node.name} applies entry {entry.index} before it is in its own log")
            if entry.index <= self.unconfirmed_copies.get(node.id, 0):  # it replays up to its commit hint
                if [entry] != self.committed_before_restore[entry.index - 1 : entry.index]:
                    raise Violation(
                        f"the copy of {node.name} applies entry {entry.index}, which was not committed"
                    )
            else:
                if node.id in self.unconfirmed_copies:
                    self._adopt_timeline(node)
                self._check_committed(node, entry)
            for number, result in outcome.participants or [(database_number(entry.data), outcome)]:
                if result.tid is not None and not result.is_duplicate:
                    last = self._tids[node.id].get(number, b"")
                    if result.tid <= last:
                        raise Violation(f"{node.name} applies tid {result.tid.hex()} after {last.hex()}")
                    self._tids[node.id][number] = result.tid

    def record_links(self, files: LinkedFiles) -> None:
        """Add to `linked` whenever a node links the log segment of an entry."""
        link_entry = files.link_entry

        def record(index: int) -> tuple[bytes, int] | None:
            self.linked.add(index)
            return link_entry(index)

        files.link_entry = record  # type: ignore[method-assign]

    def is_observed(self, index: int) -> bool:
        """Return whether `after_entry` is due at `index`: every 32nd entry at first, and less often later."""
        return _is_digest_due(index)

    def after_entry(self, node: SimNode) -> None:
        """Compare the states of all nodes at the same indexes."""
        index = node.engine.applied_index
        if _is_digest_due(index) and index > self.unconfirmed_copies.get(node.id, 0):
            self._compare_digest(node)

    def _check_committed(self, node: SimNode, entry: Entry) -> None:
        position = entry.index - 1
        if position < len(self.committed):
            known = self.committed[position]
            if known != entry:
                raise Violation(
                    f"state machine safety: {node.name} applies entry {entry.index} of term {entry.term}; "
                    f"another node applied one of term {known.term} there"
                )
        elif position > len(self.committed):
            raise Violation(f"{node.name} applies entry {entry.index}, but no node has applied the previous entry")
        else:
            self.committed.append(entry)
            self.committed_in.append(self._term)
            self.members.on_committed(entry)
            self._check_majority(node, entry)

    def _check_majority(self, node: SimNode, entry: Entry) -> None:
        """Check that a newly committed entry is on the disks of a quorum.

        The quorum may be of the membership as of the entry, or of one that took effect before the entry was
        committed.
        """
        holders = self._holders(entry)
        candidates = (self.members.newest, self.members.before, node.driver.membership)
        if not any(is_quorum(holders, membership) for membership in candidates):
            names = ", ".join(f"n{holder}" for holder in sorted(holders))
            raise Violation(
                f"entry {entry.index} of term {entry.term} is applied, but only logs of {names} have it"
            )

    def _holders(self, entry: Entry) -> frozenset[int]:
        return frozenset(
            node.id for node in self.nodes.values() if node.log_has(entry) and self._same(node, entry)
        )

    def _same(self, node: SimNode, entry: Entry) -> bool:
        """Return False if the compacted log of a restored node had a different entry at this index."""
        return (
            entry.index > self.unconfirmed_copies.get(node.id, 0)
            or self.committed_before_restore[entry.index - 1] == entry
        )

    def _is_safe(self, entry: Entry, membership: Membership) -> bool:
        return entry.index <= len(self.committed) or is_quorum(self._holders(entry), membership)

    def _check_durable(self, node: SimNode, entries: Sequence[Entry]) -> None:
        if not entries or node.is_corrupt:  # a corrupt record hides the records after it
            return
        try:
            wal = Wal.open(LOG, segment_bytes=node.segment_bytes, files=node.files.after_power_cut())
        except WalError as error:
            raise Violation(f"{node.name} writes a log that a power cut would corrupt: {error}") from error
        last = entries[-1]
        if wal.last_index() < last.index or wal.term(last.index) != last.term:
            raise Violation(f"{node.name} says that entry {last.index} is durable; a power cut would lose it")
        if (wal.hard_state.term, wal.hard_state.vote) != (node.wal.hard_state.term, node.wal.hard_state.vote):
            raise Violation(f"{node.name} says that its vote is durable; a power cut would lose it")

    def _compare_digest(self, node: SimNode) -> None:
        index = node.engine.applied_index
        try:
            digest = node.compute_digest()
        except EngineError as error:
            raise Violation(f"{node.name} cannot read its state at entry {index}: {error}") from error
        if self.digests.setdefault(index, digest) != digest:
            raise Violation(f"the state of {node.name} at entry {index} differs from that of other nodes")

    # ---- at the end ------------------------------------------------------------------------------------

    def check_logs(self) -> None:
        """Check the log matching property between all running nodes."""
        logs = [(node.name, node.wal) for node in self.nodes.values() if node.up]
        for position, (name, one) in enumerate(logs):
            for other_name, other in logs[position + 1 :]:
                agreed = False
                bottom = max(one.base[0], other.base[0], 1) - 1
                for index in range(min(one.last_index(), other.last_index()), bottom, -1):
                    agreed = agreed or one.term(index) == other.term(index)
                    if agreed and one.term(index) != other.term(index):
                        raise Violation(f"log matching: {name} and {other_name} differ at {index}")

    def check_equal(self) -> None:
        """Check that all running nodes have the same state."""
        for node in self.nodes.values():
            if node.up:
                self._compare_digest(node)
                self.members.check(node)
