"""Which silent members `status` lists while the leader still counts them as connected. The network is a mock."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import pytest
from raftstorage.node.diagnostics.findings import assess_health, diagnose
from raftstorage.node.diagnostics.status import NodeStatus
from raftstorage.ops.admin import polling
from raftstorage.proto.admin_pb2 import StatusReply

LEADER, FOLLOWER = 1, 2
#: The address that the command is given, and the node that it leads to.
ENTRANCES = {
    "the leader's address": ("pod1:7441", LEADER),
    "a follower's address": ("pod2:7441", FOLLOWER),
    "a port-forward or a load balancer to the leader": ("entrance:7441", LEADER),
    "a port-forward or a load balancer to a follower": ("entrance:7441", FOLLOWER),
}


def make_reply(number: int, voters: int) -> StatusReply:
    """Return the status of a node in a cluster of `voters` voters and one read replica, all connected."""
    roles = {each: "voter" if each <= voters else "learner" for each in range(1, voters + 2)}
    role = "leader" if number == LEADER else "follower" if number <= voters else "learner"
    reply = StatusReply(cluster_id="c", node_id=number, role=role, term=5, leader_id=LEADER)
    for peer in sorted(roles.keys() - {number}):
        reply.peers.add(node_id=peer, address=f"pod{peer}:7441", member_role=roles[peer], connected=True)
    return reply


@pytest.fixture
def query(monkeypatch: pytest.MonkeyPatch):
    """Return a function that polls the cluster. `direct` and `relayed` are the nodes that respond in that way."""

    def query(entrance: str, voters: int, direct: Sequence[int] = (), relayed: Sequence[int] = ()):
        given, entered = ENTRANCES[entrance]
        routes: Mapping[str, int] = {f"pod{each}:7441": each for each in (*direct, *relayed)} | {given: entered}

        class MockClient(polling.StatusClient):
            def query(self, timeout, addresses=None, **_):
                self.relayed = {f"pod{each}:7441" for each in relayed} - {given}
                return [
                    NodeStatus(each, make_reply(routes[each], voters))
                    if each in routes
                    else NodeStatus(each, None, "DEADLINE_EXCEEDED: no response")
                    for each in (self._addresses if addresses is None else addresses)
                ]

        monkeypatch.setattr(polling, "StatusClient", MockClient)
        return polling.query_cluster(given, 1.0)

    return query


@pytest.mark.parametrize("voters", range(3, 8))
@pytest.mark.parametrize("entrance", ENTRANCES)
def test_a_silent_voter_is_listed_if_others_respond_at_their_own_addresses(query, entrance, voters):
    statuses = query(entrance, voters, direct=[*range(1, voters), voters + 1])
    assert (len(statuses), assess_health(statuses)) == (voters + 1, "degraded")
    (finding,) = diagnose(statuses)
    assert finding.text.startswith(f"pod{voters}:7441 does not respond")


def test_the_discovered_leader_alone_shows_that_addresses_are_routed(query):
    statuses = query("a port-forward or a load balancer to a follower", 3, direct=[LEADER])
    assert [each.address for each in statuses if each.reply is None] == ["pod3:7441"]


@pytest.mark.parametrize("voters", range(2, 8))
@pytest.mark.parametrize("entrance", ENTRANCES)
def test_a_cluster_that_is_reached_through_relays_is_healthy(query, entrance, voters):
    statuses = query(entrance, voters, relayed=range(1, voters + 2))
    assert (len(statuses), assess_health(statuses)) == (voters + 1, "healthy")


@pytest.mark.parametrize("voters", range(1, 8))
@pytest.mark.parametrize("relayed", [[], [FOLLOWER]], ids=["older nodes do not relay", "one relay works"])
@pytest.mark.parametrize("entrance", [name for name, (_, node) in ENTRANCES.items() if node == LEADER])
def test_silence_is_no_fault_if_only_the_entrance_is_routed(query, entrance, relayed, voters):
    assert assess_health(query(entrance, voters, relayed=relayed)) == "healthy"


@pytest.mark.parametrize("entrance", ENTRANCES)
def test_a_read_replica_may_run_in_another_network(query, entrance):
    assert assess_health(query(entrance, 3, direct=[1, 2, 3])) == "healthy"
