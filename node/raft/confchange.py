"""Leader-side handling of membership changes (Raft paper, section 6; thesis, chapter 4)."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from raftstorage.node.raft import transfer
from raftstorage.node.raft.membership import Change, Membership, MembershipError, apply_change, leave_joint
from raftstorage.node.raft.quorum import majority
from raftstorage.node.raft.tracker import PeerProgress, ProgressState
from raftstorage.node.raft.types import Entry, EntryKind, NotLeader, Role

if TYPE_CHECKING:
    from raftstorage.node.raft.core import RaftCore


@dataclass(slots=True)
class RemovedPeer:
    """A removed node that has not yet been notified that its removal is committed.

    The leader keeps replicating to the node for at most one election timeout. `ticks` counts the ticks since the
    entry at `removal_index` was committed.
    """

    peer: PeerProgress
    removal_index: int
    ticks: int = 0


def propose(core: RaftCore, change: Change) -> int:
    """Validate and append a membership change. See `RaftCore.propose_membership`."""
    if core.role is not Role.LEADER:
        raise NotLeader(f"node {core.node_id} is {core.role.value}; leader is {core.leader or 'not known'}")
    if core.transferring_to:
        raise MembershipError(
            f"leadership is being transferred to node {core.transferring_to}; retry on the new leader"
        )
    if not core.has_own_term_commit:
        raise MembershipError("the leader is new and has not committed anything yet; try again")
    if core.membership.is_joint or core.membership_index > core.commit_index:
        raise MembershipError(f"another membership change (entry {core.membership_index}) is in progress")
    after = apply_change(core.membership, change)
    _check_promoted(core, change)
    _check_majorities(core, after)
    _append(core, after)
    return core.last_index


def _check_promoted(core: RaftCore, change: Change) -> None:
    """Refuse to promote a learner that has not caught up: it would delay commits that need it (thesis 4.2.1)."""
    for node in sorted(change.promote - {core.node_id}):
        peer = core.peers[node]
        if not peer.is_live(core.config.election_ticks):
            raise MembershipError(f"node {node} has not responded recently")
        if peer.state is not ProgressState.REPLICATE:
            raise MembershipError(f"node {node} is too far behind to be a voter ({peer.state.value}); try again")


def _check_majorities(core: RaftCore, after: Membership) -> None:
    """Require a live majority in each voter set. Otherwise neither the change nor any later entry could commit."""
    live = {node for node, peer in core.peers.items() if peer.is_live(core.config.election_ticks)} | {core.node_id}
    for voters in after.configurations:
        if len(voters & live) < majority(voters):
            raise MembershipError(
                f"no majority: of the voters {sorted(voters)}, only {sorted(voters & live)} have "
                "responded recently"
            )


def _append(core: RaftCore, membership: Membership) -> None:
    core.append([Entry(core.term, core.last_index + 1, EntryKind.MEMBERSHIP, membership.encode())])


def on_commit(core: RaftCore) -> None:
    """Take the next step of a membership change once its latest entry is committed.

    Called when the commit index advances, and on every tick in case the step had to be postponed.
    """
    if not core.has_own_term_commit or core.transferring_to or core.membership_index > core.commit_index:
        return
    if core.membership.is_joint:
        _append(core, leave_joint(core.membership))
    elif not core.has_vote:
        transfer.start(core, 0)


def on_membership(core: RaftCore) -> None:
    """Start tracking new members, and move removed members to `removed_peers` until they have been notified."""
    ids = core.membership.ids
    for node in [node for node in core.peers if node not in ids]:
        core.removed_peers[node] = RemovedPeer(core.peers.pop(node), core.membership_index)
    for node in sorted(core.members - core.peers.keys()):
        core.peers[node] = PeerProgress(core.last_index + 1)


def tick(core: RaftCore) -> None:
    on_commit(core)
    for node, leaver in list(core.removed_peers.items()):
        if leaver.removal_index <= core.commit_index:
            leaver.ticks += 1
        if leaver.ticks >= core.config.election_ticks:
            del core.removed_peers[node]


def release_removed_peers(core: RaftCore) -> None:
    """Stop replicating to removed nodes that know of their removal or would need a snapshot."""
    for node, leaver in list(core.removed_peers.items()):
        peer = leaver.peer
        if peer.state is ProgressState.SNAPSHOT or (peer.match >= leaver.removal_index <= peer.sent_commit):
            del core.removed_peers[node]
