"""The rules of membership changes, one test each: Raft paper, section 6; thesis 4.1, 4.2.1, 4.3."""

from __future__ import annotations

import pytest
from raftstorage.node.raft.core import RaftCore
from raftstorage.node.raft.membership import Change, Member, MemberRole, Membership
from raftstorage.node.raft.types import (
    Config,
    Entry,
    EntryKind,
    HardState,
    Message,
    MessageType,
    RaftInvariantError,
    Role,
)

from tests.support.memory_log import MemoryLog
from tests.unit.node.raft.changes import (
    add_learner,
    kinds,
    led,
    live,
    membership_entry,
    promote,
    remove,
    voters_of,
)
from tests.unit.node.raft.one_node import ELECTION, deliver_message, role, sent_by
from tests.unit.node.raft.raft_cluster import Cluster, Timeouts

APPEND, ACK = MessageType.APPEND, MessageType.APPEND_REPLY


# ---- in effect when appended (4.1) ---------------------------------------------------------------------------


def test_a_server_uses_the_latest_membership_in_its_log_committed_or_not() -> None:
    """Thesis 4.1; paper, section 6."""
    cluster = led(3, (4,))
    cluster.isolate(3)
    assert cluster.change(1, promote(4)) == 2
    assert voters_of(cluster, 1) == [[1, 2, 3, 4], [1, 2, 3]]
    cluster.deliver(lambda message: message.type is APPEND and message.to_node == 2)
    assert cluster[2].commit_index == 1
    assert voters_of(cluster, 2) == [[1, 2, 3, 4], [1, 2, 3]], (
        "the membership must take effect before it is on disk"
    )
    assert voters_of(cluster, 3) == [[1, 2, 3]]
    assert cluster[2].membership_index == 2


def test_truncation_restores_the_previous_membership() -> None:
    """Thesis 4.1: truncation can undo two changes, and the output reports the restored membership."""
    cluster = Cluster()
    own = (membership_entry(1, 1, 1, 2, 3, 4), Entry(1, 2, EntryKind.COMMAND), membership_entry(1, 3, 1, 5))
    deliver_message(cluster, APPEND, 2, 1, entries=own)
    assert (voters_of(cluster, 1), cluster[1].membership_index) == ([[1, 5]], 3)
    command = Entry(2, 3, EntryKind.COMMAND)
    deliver_message(cluster, APPEND, 3, 2, log_index=2, log_term=1, entries=(command,))
    assert (voters_of(cluster, 1), cluster[1].membership_index) == ([[1, 2, 3, 4]], 1)
    core = cluster[1]
    core.step(Message(APPEND, 2, 1, 3, entries=(Entry(3, 1, EntryKind.COMMAND),)))
    assert core.take_output().membership == Membership.initial((1, 2, 3))


def test_a_restart_scans_the_unapplied_log_for_memberships() -> None:
    """Thesis 4.1: the log holds the latest membership, and the applied state holds the membership before it."""
    state = HardState(1)
    entries = [
        membership_entry(1, 1, 1, 2, 3, 4),
        *(Entry(1, index, EntryKind.COMMAND, b"xxxx") for index in range(2, 2000)),
        membership_entry(1, 2000, 1, 5),
        Entry(1, 2001, EntryKind.COMMAND),
    ]

    def core(applied: int, membership: Membership | None, count: int = 2001) -> RaftCore:
        config = Config(1, frozenset({1, 2, 3}), max_apply_bytes=100)
        return RaftCore(config, MemoryLog(entries[:count], state), state, applied, Timeouts(1), membership)

    assert core(0, None).voters == (frozenset({1, 5}),)
    assert core(0, None, 1999).voters == (frozenset({1, 2, 3, 4}),)
    assert core(0, None, 0).voters == (frozenset({1, 2, 3}),)
    known = Membership.initial((1, 2, 3, 4))
    assert (core(1999, known, 1999).voters, core(1999, known, 1999).membership_index) == (
        (frozenset({1, 2, 3, 4}),),
        1999,
    )
    assert core(1999, known).membership_index == 2000


def test_an_undecodable_membership_in_the_local_log_stops_the_node() -> None:
    broken = MemoryLog([Entry(1, 1, EntryKind.MEMBERSHIP, b"{}")], HardState(1))
    with pytest.raises(RaftInvariantError, match="cannot decode membership entry 1"):
        Cluster(logs={1: broken})


@pytest.mark.parametrize("data", [b"", b"{}", Membership().encode()])
def test_a_message_with_an_invalid_membership_is_ignored(data: bytes) -> None:
    cluster = Cluster()
    assert deliver_message(cluster, APPEND, 2, 1, entries=(Entry(1, 1, EntryKind.MEMBERSHIP, data),)) == []
    assert (cluster[1].term, cluster[1].last_index) == (0, 0)


# ---- joint consensus (paper, section 6; 4.3) ----------------------------------------------------------------


@pytest.mark.parametrize(
    ("holders", "committed"), [((2,), False), ((4, 5), False), ((2, 4), True), ((3, 5), True), ((2, 3), True)]
)
def test_while_joint_an_entry_needs_a_majority_of_both_sets(holders: tuple[int, ...], committed: bool) -> None:
    """Paper, section 6: here of {1,2,3} and of {1,2,3,4,5}."""
    cluster = led(3, (4, 5))
    cluster.change(1, promote(4, 5))
    cluster.settle(frozen={2, 3, 4, 5} - set(holders))
    assert (cluster[1].commit_index >= 2) is committed


@pytest.mark.parametrize(("granting", "wins"), [((4, 5), False), ((2,), False), ((2, 4), True), ((2, 3), True)])
def test_while_joint_an_election_needs_a_majority_of_both_sets(granting: tuple[int, ...], wins: bool) -> None:
    """Paper, section 6, and thesis 9.6: votes and pre-votes; sets {1,2,3} and {1,2,3,4,5}, the candidate is 1."""
    joint = Membership(tuple(Member(node) for node in (1, 2, 3, 4, 5)), frozenset({1, 2, 3}), highest_id=5)
    stages = (
        (MessageType.PRE_VOTE_REPLY, Role.PRE_CANDIDATE, Role.CANDIDATE),
        (MessageType.VOTE_REPLY, Role.CANDIDATE, Role.LEADER),
    )
    for kind, before, after in stages:
        log = MemoryLog([Entry(1, 1, EntryKind.MEMBERSHIP, joint.encode())], HardState(1))
        cluster = Cluster(logs={1: log})
        cluster.time_out(1)
        for node in (2, 4) if before is Role.CANDIDATE else ():
            deliver_message(cluster, MessageType.PRE_VOTE_REPLY, node, 2)
        sent_by(cluster)
        assert role(cluster) is before
        for node in granting:
            deliver_message(cluster, kind, node, 2)
        assert role(cluster) is (after if wins else before)


def test_while_joint_a_candidate_asks_the_voters_of_both_sets_and_no_learner() -> None:
    """Thesis 4.2.1 and 4.3."""
    members = (Member(1), Member(2, MemberRole.LEAVING), Member(4), Member(5, MemberRole.LEARNER))
    joint = Membership(members, frozenset({1, 2}), highest_id=5)
    log = MemoryLog([Entry(1, 1, EntryKind.MEMBERSHIP, joint.encode())], HardState(1))
    cluster = Cluster((1, 2, 3, 4, 5), logs={1: log})
    cluster.time_out(1)
    assert {message.to_node for message in sent_by(cluster)} == {2, 4}


def test_while_joint_a_read_needs_a_majority_of_both_sets() -> None:
    """Thesis 6.4 with 4.3."""
    cluster = led(3, (4, 5))
    cluster.change(1, promote(4, 5))
    cluster.settle(lambda message: message.type is not APPEND)
    cluster.read(1, 7)
    replies = MessageType.HEARTBEAT_REPLY
    cluster.settle(lambda message: message.type is MessageType.HEARTBEAT or message.from_node in (4, 5))
    assert cluster.nodes[1].reads == [], "a majority of the new voters alone must not confirm a read"
    cluster.settle(lambda message: message.type is replies)
    assert [read.request for read in cluster.nodes[1].reads] == [7]


def test_while_joint_a_leader_steps_down_without_a_majority_of_one_set() -> None:
    """Thesis 6.2 with 4.3."""
    cluster = led(3, (4, 5))
    cluster.change(1, promote(4, 5))
    cluster.isolate(2)
    cluster.isolate(3)
    live(cluster, 3 * ELECTION)
    assert role(cluster) is not Role.LEADER, "one of the three old voters is not a majority"


def test_the_leader_leaves_joint_consensus_once_the_joint_entry_is_committed() -> None:
    """Paper, section 6, figure 11: C-new is appended once C-old,new is committed, and not before."""
    cluster = led(3, (4,))
    cluster.change(1, Change(promote=frozenset({4}), remove=frozenset({3})))
    cluster.settle(frozen={2, 4})
    assert (cluster[1].commit_index, cluster[1].last_index) == (1, 2)
    assert voters_of(cluster, 1) == [[1, 2, 4], [1, 2, 3]]
    cluster.settle()
    assert (cluster[1].commit_index, cluster[1].last_index) == (3, 3)
    for node in (1, 2, 4):
        assert voters_of(cluster, node) == [[1, 2, 4]]
        assert kinds(cluster, node) == [EntryKind.NOOP, EntryKind.MEMBERSHIP, EntryKind.MEMBERSHIP]


@pytest.mark.parametrize("committed", [False, True])
def test_a_new_leader_completes_its_predecessors_change(committed: bool) -> None:
    """Paper, section 6, and 5.4.2: when its no-op commits the joint entry with it."""
    cluster = led(3, (4,))
    cluster.change(1, promote(4))
    cluster.deliver()
    for node in (2, 3, 4):
        cluster.write(node, 9)
    if committed:
        cluster.deliver()
    assert cluster[1].commit_index == (2 if committed else 1)
    cluster.drop()
    cluster.crash(1)
    cluster.elect(2)
    live(cluster, 2)
    assert role(cluster, 2) is Role.LEADER
    assert voters_of(cluster, 2) == voters_of(cluster, 3) == voters_of(cluster, 4) == [[1, 2, 3, 4]]
    assert cluster[2].commit_index == cluster[2].last_index == cluster[2].membership_index == 4


def test_leaving_joint_consensus_waits_for_a_leadership_transfer() -> None:
    """Thesis 3.10: a leader appends nothing during a transfer. The change is completed afterward."""
    for successor_lives in (True, False):
        cluster = led(3, (4,))
        cluster.change(1, promote(4))
        cluster.settle(frozen={2, 3})
        cluster.transfer(1, 2)
        cluster.settle(lambda message: message.from_node == 3 or message.to_node != 2)
        cluster.settle(lambda message: message.type is not MessageType.TIMEOUT_NOW)
        assert (cluster[1].commit_index, cluster[1].last_index) == (2, 2)
        if not successor_lives:
            cluster.crash(2)
        cluster.settle()
        live(cluster, ELECTION + 3)
        leader = 2 if successor_lives else 1
        assert role(cluster, leader) is Role.LEADER
        assert voters_of(cluster, leader) == [[1, 2, 3, 4]]
        assert cluster[leader].commit_index == cluster[leader].last_index


def test_learners_are_added_and_removed_in_one_step() -> None:
    """Thesis 4.2.1: learners do not count toward a quorum, so joint consensus is not needed."""
    cluster = led()
    cluster.join(4)
    cluster.change(1, add_learner(4))
    live(cluster, 1)
    assert role(cluster, 4) is Role.LEARNER
    assert cluster.nodes[4].applied == cluster.nodes[1].applied
    assert kinds(cluster, 1) == [EntryKind.NOOP, EntryKind.MEMBERSHIP]
    cluster.change(1, remove(4))
    live(cluster, 1)
    assert kinds(cluster, 1) == [EntryKind.NOOP, EntryKind.MEMBERSHIP, EntryKind.MEMBERSHIP]
    assert cluster[4].membership.ids == {1, 2, 3}
    assert 4 not in cluster[1].progress()


def test_a_cluster_moves_to_other_nodes_in_one_change() -> None:
    """Paper, section 6: the old and new voter sets may be disjoint, and the leader may be among those removed."""
    cluster = led(3)
    for node in (4, 5, 6):
        cluster.join(node)
        cluster.change(1, add_learner(node))
        live(cluster, 1)
    cluster.propose(1, b"x")
    live(cluster, 1)
    cluster.change(1, Change(promote=frozenset({4, 5, 6}), remove=frozenset({1, 2, 3})))
    live(cluster, 3 * ELECTION)
    for node in (1, 2, 3):
        cluster.crash(node)
    (leader,) = (node for node, server in cluster.nodes.items() if server.leads)
    cluster.propose(leader, b"y")
    live(cluster, 1)
    assert leader in (4, 5, 6)
    assert cluster.nodes[4].applied == cluster.nodes[5].applied == cluster.nodes[6].applied == cluster.committed
    assert cluster.committed[-1].data == b"y"
