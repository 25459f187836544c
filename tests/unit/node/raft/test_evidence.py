"""Evidence about the leader: a process that is gone, and a message that is still arriving."""

from __future__ import annotations

from collections import deque
from itertools import combinations, product

import pytest
from raftstorage.node.raft.evidence import MAX_ARRIVAL_TIMEOUTS, MAX_GONE_TIMEOUTS, STAGGER_TICKS
from raftstorage.node.raft.types import Message, MessageType, Output, Role

from tests.unit.node.raft.one_node import ELECTION, deliver_message, in_role, role, sent_by
from tests.unit.node.raft.raft_cluster import Cluster

ARRIVAL_TICKS = MAX_ARRIVAL_TIMEOUTS * ELECTION
#: The 10 s of the availability rule, less 2 s for the clients, in ticks of 50 ms.
RULE_TICKS = 160


def led(size: int = 3, learners: tuple[int, ...] = ()) -> Cluster:
    cluster = Cluster(range(1, size + 1), learners)
    cluster.elect(1)
    return cluster


def run(cluster: Cluster, ticks: int) -> None:
    for _ in range(ticks):
        for node in filter(cluster.is_up, cluster.nodes):
            cluster.tick(node)
        cluster.settle()


class SlowLinks:
    """A model of the links from node 1, each of which carries one byte of entries per tick, in order."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._queues: dict[int, deque[Message]] = {node: deque() for node in cluster.nodes if node != 1}
        self._carried = dict.fromkeys(self._queues, 0)  # bytes of each queue's first message

    def run(self, ticks: int) -> None:
        cluster = self._cluster
        for _ in range(ticks):
            for node in cluster.nodes:
                cluster.tick(node)
            for node in self._queues:
                self._carry(node)
            cluster.settle(lambda message: message.from_node != 1)

    def _carry(self, node: int) -> None:
        cluster, queue = self._cluster, self._queues[node]
        queue += [each for each in cluster.in_flight if (each.from_node, each.to_node) == (1, node)]
        cluster.drop(lambda each: (each.from_node, each.to_node) == (1, node))
        self._carried[node] += 1
        while queue and self._carried[node] >= (size := sum(len(entry.data) for entry in queue[0].entries)):
            self._carried[node] -= size
            cluster.step(queue.popleft())
        if queue:
            cluster[node].record_partial_message(1)
            cluster.pump(node)
        else:
            self._carried[node] = 0


@pytest.mark.parametrize("method", ["record_peer_gone", "record_partial_message"])
@pytest.mark.parametrize("state", [Role.FOLLOWER, Role.PRE_CANDIDATE, Role.CANDIDATE, Role.LEADER])
@pytest.mark.parametrize("about", [0, 1, 2])
def test_evidence_has_no_effect_on_a_node_that_follows_nobody(method: str, state: Role, about: int) -> None:
    cluster, control = in_role(state, 2), in_role(state, 2)
    getattr(cluster[1], method)(about)
    assert cluster[1].take_output() == Output()
    for _ in range(2 * ELECTION):
        cluster.tick(1)
        control.tick(1)
        assert sent_by(cluster) == sent_by(control)


@pytest.mark.parametrize("method", ["record_peer_gone", "record_partial_message"])
def test_evidence_about_another_follower_has_no_effect(method: str) -> None:
    cluster = led()
    for _ in range(ELECTION):
        getattr(cluster[2], method)(3)
        cluster.tick(2)
    assert sent_by(cluster, 2) == []
    cluster.tick(2)
    assert role(cluster, 2) is Role.PRE_CANDIDATE


# ---- the leader's process is gone ------------------------------------------------------------------------


@pytest.mark.parametrize(("size", "learners"), [(3, ()), (5, ()), (3, (4,))])
@pytest.mark.parametrize("order", [1, -1], ids=["it hears first", "it hears last"])
def test_the_first_voter_is_elected_without_a_tick(size: int, learners: tuple[int, ...], order: int) -> None:
    cluster = led(size, learners)
    cluster.crash(1)
    for node in sorted(cluster.nodes.keys() - {1})[::order]:
        cluster[node].record_peer_gone(1)
        cluster.pump(node)
        cluster.settle()
    assert cluster.leaders == {1: 1, 2: 2}
    run(cluster, 3 * ELECTION)
    assert cluster.leaders == {1: 1, 2: 2}


@pytest.mark.parametrize("longer_log", [2, 3])
@pytest.mark.parametrize("reported_at", product((0, 1, 3, 4, None), repeat=2), ids=str)
def test_an_election_follows_the_last_report(longer_log: int, reported_at: tuple[int | None, ...]) -> None:
    """A node without a report, such as one of an older release, votes after its election timeout."""
    cluster = led()
    cluster.propose(1, b"x")
    cluster.settle(lambda message: {message.from_node, message.to_node} == {1, longer_log})
    cluster.drop()
    cluster.crash(1)
    ticks = [ELECTION if each is None else each for each in reported_at]
    for tick in range(max(ticks) + 1 + STAGGER_TICKS):
        for node, at in zip((2, 3), reported_at, strict=True):
            if at == tick:
                cluster[node].record_peer_gone(1)
        run(cluster, 1)
    assert cluster.leaders == {1: 1, 2: longer_log}


@pytest.mark.parametrize("size", [3, 5])
@pytest.mark.parametrize("delay", [1, 2, 3, 4])
@pytest.mark.parametrize("penalty", [0, 1])
def test_distant_voters_do_not_split_the_vote(size: int, delay: int, penalty: int) -> None:
    """Every message takes `delay` ticks. A pre-vote and a vote each need a round trip."""
    cluster = led(size)
    cluster.crash(1)
    for node in range(2, size + 1):
        cluster[node].record_peer_gone(1, {2: penalty})
    in_transit: deque[list[Message]] = deque([] for _ in range(delay))
    for _ in range(4 * delay + 1):
        for message in in_transit.popleft():
            cluster.step(message)
        for node in range(2, size + 1):
            cluster.tick(node)
        in_transit.append([message for node in range(2, size + 1) for message in sent_by(cluster, node)])
    assert cluster.leaders == {1: 1, 2: 3 if penalty else 2}


@pytest.mark.parametrize("longer_log", [0, 2, 3])
@pytest.mark.parametrize(("penalties", "first"), [({2: 1}, 3), ({3: 1}, 2), ({2: 1, 3: 1}, 2), ({2: 2, 3: 1}, 3)])
def test_an_unfit_voter_wins_only_if_it_alone_can(penalties: dict[int, int], first: int, longer_log: int) -> None:
    cluster = led()
    cluster.propose(1, b"x")
    cluster.settle(lambda message: {message.from_node, message.to_node} == {1, longer_log})
    cluster.drop()
    cluster.crash(1)
    for node in (2, 3):
        cluster[node].record_peer_gone(1, penalties)
    run(cluster, 1 if longer_log in (0, first) else 1 + STAGGER_TICKS)
    assert cluster.leaders == {1: 1, 2: longer_log or first}


@pytest.mark.parametrize("longer_log", [0, 2])
@pytest.mark.parametrize("delay", range(1, 6))
def test_a_fit_voter_that_hears_of_the_crash_late_still_goes_first(delay: int, longer_log: int) -> None:
    cluster = led()
    cluster.propose(1, b"x")
    cluster.settle(lambda message: {message.from_node, message.to_node} == {1, longer_log})
    cluster.drop()
    cluster.crash(1)
    cluster[2].record_peer_gone(1, {2: 1})
    run(cluster, delay)
    cluster[3].record_peer_gone(1, {2: 1})
    for node in (2, 3) * (1 + STAGGER_TICKS):
        cluster.tick(node)
        cluster.settle()
    assert cluster.leaders == {1: 1, 2: longer_log or 3}


@pytest.mark.parametrize(
    ("size", "minority"), [(2, (2,)), (3, (2,)), (3, (3,)), *((5, each) for each in combinations(range(2, 6), 2))]
)
def test_a_minority_that_loses_its_links_deposes_nobody(size: int, minority: tuple[int, ...]) -> None:
    cluster = led(size)
    for node in minority:
        cluster.cut(1, node)
        cluster[node].record_peer_gone(1)
    run(cluster, ELECTION - 1 if size == 2 else 4 * ELECTION)
    cluster.heal()
    run(cluster, ELECTION)
    assert {(cluster[node].term, cluster[node].leader) for node in cluster.nodes} == {(1, 1)}


@pytest.mark.parametrize("is_complete", [False, True])
def test_the_leaders_next_bytes_restore_the_whole_timeout(is_complete: bool) -> None:
    cluster = led()
    cluster[3].record_peer_gone(1)
    assert not cluster[3].has_live_leader
    if is_complete:
        deliver_message(cluster, MessageType.HEARTBEAT, 1, 1, to=3)
    else:
        cluster[3].record_partial_message(1)
    assert cluster[3].has_live_leader
    cluster.tick(3, ELECTION)
    assert role(cluster, 3) is Role.FOLLOWER


def test_a_report_revives_no_pre_vote_of_an_earlier_tick() -> None:
    cluster = led()
    cluster[2].record_peer_gone(1)
    cluster.pump(2)
    cluster.settle()
    cluster.tick(3)
    cluster[3].record_peer_gone(1)
    assert cluster[3].take_output() == Output()


@pytest.mark.parametrize("unfit", [{2: 2, 3: 3}, {2: 3, 3: 2}], ids=["both yield", "neither yields"])
def test_voters_that_disagree_on_the_order_elect_after_the_ordinary_timeout(unfit: dict[int, int]) -> None:
    cluster = led()
    cluster.crash(1)
    for node in (2, 3):
        cluster[node].record_peer_gone(1, {unfit[node]: 1})
    run(cluster, 1 + STAGGER_TICKS + 2 * ELECTION)
    assert len(cluster.leaders) == 2


def test_a_leader_that_stops_after_a_transfer_causes_no_election() -> None:
    cluster = led(5)
    cluster.transfer(1, 3)
    cluster.settle(lambda message: message.to_node != 2)
    cluster.drop()
    cluster.crash(1)
    for node in range(2, 6):
        cluster[node].record_peer_gone(1)
    run(cluster, 3 * ELECTION)
    assert cluster.leaders == {1: 1, 2: 3}


def test_an_isolated_voter_returns_to_the_ordinary_timeout() -> None:
    cluster = led()
    cluster[2].record_peer_gone(1)
    cluster.tick(2, MAX_GONE_TIMEOUTS * ELECTION)
    assert len(sent_by(cluster, 2)) == 2 * (1 + MAX_GONE_TIMEOUTS * ELECTION)
    cluster.tick(2, ELECTION)
    assert sent_by(cluster, 2) == []


# ---- a message is still arriving -------------------------------------------------------------------------


@pytest.mark.parametrize("sizes", [(ARRIVAL_TICKS - 5,), (3 * ELECTION,) * 3], ids=["one message", "a queue"])
def test_slow_messages_cause_no_election(sizes: tuple[int, ...]) -> None:
    cluster = led()
    links = SlowLinks(cluster)
    for _ in range(3):
        last = [cluster.propose(1, bytes(size)) for size in sizes][-1]
        links.run(sum(sizes) + 3)
        assert [(cluster[node].term, cluster[node].commit_index) for node in cluster.nodes] == [(1, last)] * 3


def test_a_link_that_is_always_busy_causes_no_election() -> None:
    cluster = led()
    links, size = SlowLinks(cluster), 3 * ELECTION
    cluster.propose(1, bytes(size))
    for _ in range(3 * ARRIVAL_TICKS // size):
        cluster.propose(1, bytes(size))
        links.run(size)
    assert [(cluster[node].term, cluster[node].leader) for node in cluster.nodes] == [(1, 1)] * 3


@pytest.mark.parametrize("size", [3, 5])
@pytest.mark.parametrize("message_ticks", [2 * ELECTION, 5 * ELECTION, ARRIVAL_TICKS - 1, 10 * ARRIVAL_TICKS])
def test_a_leader_whose_link_trickles_is_replaced_in_time(size: int, message_ticks: int) -> None:
    cluster = led(size)
    for _ in range(20):
        cluster.propose(1, bytes(message_ticks))
    SlowLinks(cluster).run(RULE_TICKS)
    assert cluster.leaders[2] != 1


def test_a_heartbeat_that_arrives_in_pieces_does_not_shorten_a_later_wait() -> None:
    cluster = led()
    for node in (2, 3):
        cluster[node].record_partial_message(1)
    run(cluster, ARRIVAL_TICKS)
    index = cluster.propose(1, bytes(ARRIVAL_TICKS - 5))
    SlowLinks(cluster).run(ARRIVAL_TICKS)
    assert (cluster[1].term, cluster[1].commit_index) == (1, index)


def test_the_reply_keeps_the_leader_but_confirms_no_read_and_no_entry() -> None:
    cluster = led()
    cluster.propose(1, b"x")
    cluster.read(1, 7)
    for _ in range(4 * ELECTION):
        for node in (2, 3):
            cluster[node].record_partial_message(1)
            cluster.pump(node)
        cluster.tick(1)
        cluster.settle(lambda message: message.to_node == 1)
    assert (role(cluster), cluster[1].commit_index, cluster.nodes[1].reads) == (Role.LEADER, 1, [])
    assert sum(bool(message.entries) for message in cluster.in_flight) == 2, "no entry may be sent again"


@pytest.mark.parametrize(("node", "queues"), [(1, 1), (2, 2)], ids=["leader", "forwarded"])
def test_every_read_completes_behind_a_long_queue(node: int, queues: int) -> None:
    """A read waits for the queue once. The reply to a forwarded read waits for it again."""
    cluster = led()
    links, size = SlowLinks(cluster), 2 * ELECTION
    cluster.propose(1, bytes(size))
    for tick in range(10 * size):
        if tick % size == 0:
            cluster.propose(1, bytes(size))
        cluster.read(node, tick + 1)
        links.run(1)
        assert len(cluster.nodes[node].reads) >= tick - queues * (2 * size + 2)
    assert cluster.nodes[node].reads_lost == []
