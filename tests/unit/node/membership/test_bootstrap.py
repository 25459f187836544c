"""Whether an empty node bootstraps a cluster, joins one, or waits."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Mapping, Sequence
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st
from raftstorage.node.membership import bootstrap, join
from raftstorage.node.membership.bootstrap import (
    BootstrapDecision,
    NodeIdState,
    PeerState,
    decide_bootstrap,
    should_bootstrap,
)
from raftstorage.node.options import NodeOptions
from raftstorage.proto import admin_pb2 as pb

PEER_STATES = st.dictionaries(st.sampled_from(["b:1", "c:1", "d:1", "e:1"]), st.sampled_from(PeerState))


@pytest.mark.parametrize(
    ("peer_states", "id_state", "decided"),
    [
        ([], NodeIdState.UNKNOWN, BootstrapDecision.BOOTSTRAP),  # a single-node cluster
        ([PeerState.EMPTY, PeerState.EMPTY], NodeIdState.UNKNOWN, BootstrapDecision.BOOTSTRAP),
        (
            [PeerState.EMPTY, PeerState.UNREACHABLE],
            NodeIdState.UNKNOWN,
            BootstrapDecision.WAIT,
        ),  # the unreachable node may have the data
        (
            [PeerState.EMPTY, PeerState.EMPTY, PeerState.EMPTY, PeerState.UNREACHABLE],
            NodeIdState.UNKNOWN,
            BootstrapDecision.WAIT,
        ),
        ([PeerState.EMPTY, PeerState.IN_CLUSTER], NodeIdState.UNKNOWN, BootstrapDecision.WAIT),
        ([PeerState.EMPTY, PeerState.IN_CLUSTER], NodeIdState.FREE, BootstrapDecision.BOOTSTRAP),
        ([PeerState.UNREACHABLE, PeerState.IN_CLUSTER], NodeIdState.TAKEN, BootstrapDecision.JOIN),
    ],
)
def test_the_decision_of_an_empty_node(
    peer_states: Sequence[PeerState], id_state: NodeIdState, decided: BootstrapDecision
) -> None:
    assert decide_bootstrap(dict(zip("bcdef", peer_states, strict=False)), id_state) is decided


@given(PEER_STATES, st.sampled_from(NodeIdState))
def test_no_bootstrap_while_another_node_may_have_the_data(
    peer_states: Mapping[str, PeerState], id_state: NodeIdState
) -> None:
    """The exception is a leader that reports this node's id as unused. The node then takes part in that
    cluster.
    """
    if decide_bootstrap(peer_states, id_state) is BootstrapDecision.BOOTSTRAP and id_state is not NodeIdState.FREE:
        assert set(peer_states.values()) <= {PeerState.EMPTY}


@given(PEER_STATES, st.sampled_from(["b:1", "c:1", "d:1", "e:1"]), st.sampled_from(NodeIdState))
def test_an_unreachable_node_never_enables_a_bootstrap(
    peer_states: Mapping[str, PeerState], silent: str, id_state: NodeIdState
) -> None:
    """A node that would wait or join must not bootstrap just because another node became unreachable."""
    before, after = (
        decide_bootstrap(peer_states, id_state),
        decide_bootstrap({**peer_states, silent: PeerState.UNREACHABLE}, id_state),
    )
    assert after in (before, BootstrapDecision.WAIT)


class ScriptedPeers:
    """Scripted responses of the other nodes, one round at a time. The last round repeats."""

    def __init__(self, *rounds: tuple[Sequence[PeerState], NodeIdState]) -> None:
        self._rounds = itertools.chain(rounds, itertools.repeat(rounds[-1]))
        self._id_state = NodeIdState.UNKNOWN
        self.errors = {"c:1": "a TLS error"}

    async def peer_states(self) -> dict[str, PeerState]:
        peer_states, self._id_state = next(self._rounds)
        return dict(zip(("b:1", "c:1"), peer_states, strict=True))

    async def node_id_state(self) -> NodeIdState:
        return self._id_state


@pytest.mark.parametrize(
    ("then", "bootstraps"),
    [
        (([PeerState.EMPTY, PeerState.EMPTY], NodeIdState.UNKNOWN), True),
        (([PeerState.IN_CLUSTER, PeerState.EMPTY], NodeIdState.FREE), True),
        (([PeerState.IN_CLUSTER, PeerState.IN_CLUSTER], NodeIdState.TAKEN), False),
    ],
)
def test_the_node_waits_until_certain_and_logs_what_it_waits_for(
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    then: tuple[Sequence[PeerState], NodeIdState],
    bootstraps: bool,
) -> None:
    monkeypatch.setattr(bootstrap, "backoff_delay", lambda attempt: 0.0)
    monkeypatch.setattr(join, "FIRST_REMIND_SECONDS", 0.0)
    silent = [PeerState.EMPTY, PeerState.UNREACHABLE], NodeIdState.UNKNOWN
    leaderless = [PeerState.IN_CLUSTER, PeerState.UNREACHABLE], NodeIdState.UNKNOWN
    assert asyncio.run(should_bootstrap(ScriptedPeers(silent, silent, leaderless, silent, then))) is bootstraps
    (warning,) = [record.getMessage() for record in caplog.records if record.levelname == "WARNING"]
    assert "c:1 is unreachable (a TLS error)" in warning
    assert "b:1" not in warning, "a peer that responded must not be reported"


@pytest.mark.parametrize(
    ("members", "id_state"),
    [
        ([], NodeIdState.UNKNOWN),
        ([pb.MemberStatus(node_id=1), pb.MemberStatus(node_id=2, instance="i")], NodeIdState.FREE),
        ([pb.MemberStatus(node_id=1, instance="another"), pb.MemberStatus(node_id=2)], NodeIdState.TAKEN),
        ([pb.MemberStatus(node_id=2)], NodeIdState.TAKEN),  # removed
        (
            [pb.MemberStatus(node_id=1, address="a:1"), pb.MemberStatus(node_id=4, address="a:1")],
            NodeIdState.TAKEN,
        ),
    ],
)
def test_the_node_id_state_is_derived_from_the_member_list(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, members: Sequence[pb.MemberStatus], id_state: NodeIdState
) -> None:
    async def find_members(addresses: Sequence[str]) -> Sequence[pb.MemberStatus]:
        assert addresses == ("b:1", "d:1")
        return members

    monkeypatch.setattr(bootstrap, "find_members", find_members)
    options = NodeOptions(1, tmp_path, {1: "a:1", 2: "b:1"}, rejoin=True, ask=("d:1",))
    assert asyncio.run(bootstrap._GrpcPeerProbe(options).node_id_state()) is id_state


def test_unreachable_nodes_are_included_in_the_peer_states(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def nodes_at(addresses: Sequence[str], errors: object) -> dict[str, pb.IdentifyReply]:
        return {"b:1": pb.IdentifyReply(empty=True), "d:1": pb.IdentifyReply(cluster_id="c" * 32, node_id=4)}

    monkeypatch.setattr(bootstrap, "identify_nodes", nodes_at)
    options = NodeOptions(1, tmp_path, {1: "a:1", 2: "b:1", 3: "c:1"}, rejoin=True, ask=("d:1",))
    states = asyncio.run(bootstrap._GrpcPeerProbe(options).peer_states())
    assert states == {"b:1": PeerState.EMPTY, "c:1": PeerState.UNREACHABLE, "d:1": PeerState.IN_CLUSTER}
