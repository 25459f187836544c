"""When nodes are restored from copies taken at different times, a node with a divergent log detects it and
stops.
"""

from __future__ import annotations

import pytest
from raftstorage.node.raft.core import RaftCore
from raftstorage.node.raft.types import HardState, LogDiverged, Message, MessageType, Output, Role

from tests.support.memory_log import MemoryLog
from tests.unit.node.raft.raft_cluster import Cluster
from tests.unit.node.raft.snapshot_clusters import BEGIN, commands, core_on

APPEND, ACK, VOTE_REPLY = MessageType.APPEND, MessageType.APPEND_REPLY, MessageType.VOTE_REPLY
PRE_VOTE_REPLY = MessageType.PRE_VOTE_REPLY


def write(core: RaftCore, disk: MemoryLog) -> list[Message]:
    """Complete all of the node's writes, and return the messages that it sends."""
    sent: list[Message] = []
    while (output := core.take_output()) != Output():
        sent += output.send
        for persist in output.persist:
            disk.write(persist.hard_state, persist.entries)
            core.persisted(persist.ticket)
            sent += persist.then_send
    return sent


def leader_of(entries: int) -> tuple[RaftCore, MemoryLog]:
    """Return node 1 as leader of term 5, with the given number of entries of term 1 followed by its no-op."""
    disk = MemoryLog(commands(1, *[1] * entries), HardState(4))
    core = core_on(disk, 0)
    while core.role is not Role.PRE_CANDIDATE:
        core.tick()
    core.step(Message(PRE_VOTE_REPLY, 2, 1, 5))
    write(core, disk)
    core.step(Message(VOTE_REPLY, 2, 1, 5))
    assert (core.role, core.last_index) == (Role.LEADER, entries + 1)
    return core, disk


@pytest.mark.parametrize(
    "behind", [False, True], ids=["the leader's log is longer", "the leader's log is shorter"]
)
@pytest.mark.parametrize("first", [APPEND, MessageType.SNAPSHOT], ids=["append", "snapshot offer"])
def test_the_leader_detects_divergence_where_the_followers_log_is_compacted(
    behind: bool, first: MessageType
) -> None:
    """Without this check, the follower would count toward the quorum for entries that it does not have."""
    leader, disk = leader_of(5 if behind else 9)
    newer = MemoryLog((), HardState(2), base=(8, 2))
    follower = core_on(newer, 8, node=3)
    leader.propose([b"x"])

    def talk() -> None:
        for _ in range(5):
            leader.tick()
            for message in write(leader, disk):
                if message.to_node == 3:
                    follower.step(message)
            for message in write(follower, newer):
                leader.step(message)

    follower.step(Message(first, 1, 3, 5, log_index=5, log_term=1))
    (response,) = write(follower, newer)
    assert (response.type, response.reject, response.log_index, response.log_term) == (ACK, False, 8, 2)
    leader.step(response)
    with pytest.raises(
        LogDiverged,
        match="has no entry 8, but this node committed"
        if behind
        else "has entry 8 of term 1, but this node committed",
    ):
        talk()
    assert leader.commit_index == 0


def test_a_snapshot_of_a_diverged_log_does_not_count_toward_the_quorum() -> None:
    """The download began before the other nodes were restored, and ends under their new leader."""
    leader, disk = leader_of(7)
    write(leader, disk)
    follower = core_on(MemoryLog((), HardState(5)), 0, node=3)
    follower.step(Message(MessageType.HEARTBEAT, 1, 3, 5))
    assert follower.install_snapshot(8, 2, BEGIN)
    (reply,) = (each for step in follower.take_output().persist for each in step.then_send if each.type is ACK)
    leader.step(reply)
    assert leader.commit_index == 0


def test_divergence_at_the_last_committed_entry_is_detected() -> None:
    disk = MemoryLog(commands(1, 1, 1, 2), HardState(2))
    follower = core_on(disk, 3, node=3)
    with pytest.raises(LogDiverged, match="entry 3 of term 4, but this node committed it with term 2"):
        follower.step(Message(APPEND, 1, 3, 5, log_index=3, log_term=4))


def test_a_learner_is_unconfirmed_from_its_election_timeout_until_the_next_append() -> None:
    cluster = Cluster(voters=(2,), learners=(1,))  # node 1 draws the shortest timeout
    cluster.elect(2)
    cluster.settle()
    cluster.tick(1, cluster[1].config.election_ticks - 1)
    states = [cluster[1].is_log_confirmed]
    cluster.tick(1)
    states.append(cluster[1].is_log_confirmed)
    cluster.propose(2, b"a")
    cluster.settle()
    assert [*states, cluster[1].is_log_confirmed] == [True, False, True]
