"""With a stalled disk, a leader steps aside and a follower does not campaign. This extends the Raft paper."""

from __future__ import annotations

from raftstorage.node.raft.types import Message, MessageType, Role

from tests.unit.node.raft.one_node import ELECTION, deliver_message, role, sent_by
from tests.unit.node.raft.raft_cluster import Cluster

STALL_TICKS = 2 * ELECTION


def led_by_one(**options: int) -> Cluster:
    cluster = Cluster(**options)  # type: ignore[arg-type]
    cluster.elect(1)
    cluster.propose(1, b"a")
    cluster.settle()
    return cluster


def tick_all(cluster: Cluster, count: int, hanging: int = 1) -> None:
    """Tick every node. All nodes except the stalled node write and reply immediately."""
    for _ in range(count):
        for node in cluster.nodes:
            cluster.tick(node)
        cluster.settle(frozen={hanging})


def test_a_leader_with_a_stalled_disk_transfers_leadership() -> None:
    cluster = led_by_one()
    cluster.propose(1, b"b")
    tick_all(cluster, STALL_TICKS - 1)
    assert role(cluster) is Role.LEADER
    assert cluster[1].commit_index == 3, "the followers' disks must suffice to commit the entry"
    assert len(cluster.nodes[1].applied) == 2, "the leader must not apply an entry before it is on its own disk"
    tick_all(cluster, 2)
    assert role(cluster) is Role.FOLLOWER
    leader = cluster[1].leader
    assert leader in (2, 3)
    assert len(cluster.nodes[leader].applied) == 4


def test_a_leader_that_writes_slowly_stays() -> None:
    cluster = led_by_one()
    for _ in range(4):
        cluster.propose(1, b"b")
        tick_all(cluster, STALL_TICKS - 1)
        cluster.write(1, 100)
        cluster.settle()
    assert role(cluster) is Role.LEADER


def test_a_leader_steps_down_if_the_transfer_fails() -> None:
    cluster = led_by_one()
    cluster.propose(1, b"b")
    for _ in range(STALL_TICKS + ELECTION):
        for node in cluster.nodes:
            cluster.tick(node)
        cluster.drop(lambda message: message.type is MessageType.TIMEOUT_NOW)
        cluster.settle(frozen={1})
    assert role(cluster) is Role.FOLLOWER


def test_a_node_whose_disk_hangs_does_not_campaign() -> None:
    cluster = led_by_one()
    cluster.propose(1, b"b")
    cluster.deliver()
    assert cluster.nodes[2].writes
    cluster.isolate(2)
    cluster.tick(2, STALL_TICKS)
    cluster.nodes[2].core.elapsed = 10 * ELECTION
    before = cluster[2].term
    cluster.tick(2, ELECTION)
    assert role(cluster, 2) is not Role.CANDIDATE
    assert cluster[2].term == before
    assert deliver_timeout_now(cluster) == before, "TimeoutNow must not start a campaign either"
    cluster.write(2, 100)
    cluster.time_out(2)
    assert role(cluster, 2) is Role.PRE_CANDIDATE


def deliver_timeout_now(cluster: Cluster) -> int:
    cluster.step(Message(MessageType.TIMEOUT_NOW, 1, 2, cluster[2].term))
    return cluster[2].term


def test_a_leader_with_no_other_voter_waits_for_its_disk() -> None:
    cluster = Cluster(voters=(1,))
    cluster.elect(1)
    cluster.settle()
    cluster.propose(1, b"a")
    cluster.tick(1, 10 * STALL_TICKS)
    assert role(cluster) is Role.LEADER
    assert deliver_message(cluster, MessageType.HEARTBEAT_REPLY, 2, cluster[1].term) == []
    assert len(cluster.nodes[1].applied) == 2


def run_with_slow_disks(cluster: Cluster, ticks: int, sync_ticks: int) -> None:
    """Tick every node. Each disk takes `sync_ticks` for the writes that were pending when it began."""
    due: dict[int, tuple[int, int]] = {}
    for now in range(ticks):
        for number, node in cluster.nodes.items():
            cluster.tick(number)
            if number in due and due[number][0] <= now:
                cluster.write(number, due.pop(number)[1])
            if node.writes:
                due.setdefault(number, (now + sync_ticks, len(node.writes)))
        cluster.settle(frozen=set(cluster.nodes))


def test_a_leader_stays_while_all_disks_are_slow() -> None:
    cluster = led_by_one()
    term = cluster[1].term
    for _ in range(3):
        cluster.propose(1, b"b")  # raises during a transfer
        run_with_slow_disks(cluster, 5 * STALL_TICKS, 2 * STALL_TICKS)
    assert (role(cluster), cluster[1].term, len(cluster.nodes[1].applied)) == (Role.LEADER, term, 5)


def test_an_election_finishes_although_two_syncs_exceed_the_election_timeout() -> None:
    cluster = led_by_one()
    cluster.isolate(1)
    run_with_slow_disks(cluster, 30 * ELECTION, ELECTION + 2)
    assert Role.LEADER in (role(cluster, 2), role(cluster, 3))


def test_a_node_sends_nothing_in_a_term_whose_write_is_still_in_flight() -> None:
    cluster = Cluster()
    for _ in ("starts the write", "arrives during the write"):
        cluster.step(Message(MessageType.HEARTBEAT, 2, 1, 5))
        assert cluster.nodes[1].writes and not cluster.in_flight
    assert [(each.type, each.term) for each in sent_by(cluster)] == [(MessageType.HEARTBEAT_REPLY, 5)] * 2
