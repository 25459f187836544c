"""Which identity a starting node takes. No combination of directory and options may create a second cluster."""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager, closing, nullcontext
from dataclasses import replace
from unittest.mock import AsyncMock, Mock

import pytest
from raftstorage.node.datadir.clone_detection import record_proven_copy, record_start
from raftstorage.node.datadir.identity import DirectoryError, NodeDirectory, NodeIdentity
from raftstorage.node.membership import bootstrap
from raftstorage.node.membership.join import ensure_directory_id
from raftstorage.node.options import NodeOptions
from raftstorage.node.versions import VERSIONS
from raftstorage.proto import admin_pb2 as pb

OURS, OTHER = "c" * 32, "f" * 32
MEMBERS = {1: "a:1", 2: "b:1"}
JOINED = NodeIdentity(OURS, 7, {})
OPTIONS = {
    "none": {"node_id": 0, "listen": "a:1"},
    "alone": {"node_id": 0, "listen": "a:1", "alone": True},
    "join": {"node_id": 0, "listen": "a:1", "join": ("b:1",)},
    "learner": {"node_id": 0, "listen": "a:0", "join": ("b:1",), "learner": True},
    "standby": {"node_id": 0, "listen": "a:1", "standby": True},
    "member": {"node_id": 1, "members": MEMBERS},
    "no-rejoin": {"node_id": 1, "members": MEMBERS, "rejoin": True, "may_rejoin": False},
    "rejoin 2": {"node_id": 2, "members": MEMBERS, "rejoin": True},
    "member 2": {"node_id": 2, "members": MEMBERS},
    "rejoin": {"node_id": 1, "members": MEMBERS, "rejoin": True},
}


@pytest.fixture
def directory(tmp_path):
    with closing(NodeDirectory.open(tmp_path)) as opened:
        yield opened


@pytest.fixture
def network(monkeypatch):
    """Mocks of everything that would use the network."""
    mocks = Mock(join=AsyncMock(return_value=JOINED), identify_nodes=AsyncMock(return_value={}))

    @asynccontextmanager
    async def joining_service(instance, address):
        mocks.service.invited = asyncio.get_running_loop().create_future()
        mocks.service.invited.set_result((("inviter:1",), True))
        yield mocks.service, 99

    monkeypatch.setattr(bootstrap, "joining_service", joining_service)
    monkeypatch.setattr(bootstrap, "join", mocks.join)
    monkeypatch.setattr(bootstrap, "identify_nodes", mocks.identify_nodes)
    monkeypatch.setattr(bootstrap, "backoff_delay", lambda attempt: 0.0)
    return mocks


def resolve(directory, name):
    options = NodeOptions(directory=directory.path, **OPTIONS[name])
    return asyncio.run(bootstrap.resolve_identity(directory, options, VERSIONS))


@pytest.mark.parametrize(
    ("state", "options", "do_peers_agree", "expected"),
    [
        ("empty", "none", True, "is empty"),
        ("empty", "alone", True, {1: "a:1"}),
        ("empty", "member", True, MEMBERS),
        ("empty", "member", False, JOINED),
        ("empty", "no-rejoin", False, MEMBERS),
        ("empty", "rejoin", True, MEMBERS),
        ("empty", "rejoin", False, JOINED),
        ("joining", "none", True, "never admitted"),
        ("joining", "alone", True, "never admitted"),
        ("joining", "member", True, JOINED),
        ("joining", "no-rejoin", True, "already started to join"),
        ("joining", "rejoin", True, JOINED),
        ("joining", "join", True, JOINED),
        ("member", "none", False, MEMBERS),
        ("member", "alone", False, MEMBERS),
        ("member", "member", True, MEMBERS),
        ("member", "no-rejoin", False, MEMBERS),
        ("member", "rejoin 2", True, "belongs to node 1"),
        ("member", "rejoin 2", False, "belongs to node 1"),
        ("member", "member 2", True, "belongs to node 1"),
        ("member", "rejoin", True, MEMBERS),
        ("member", "rejoin", False, JOINED),
    ],
)
def test_the_identity_for_each_directory(
    directory, network, monkeypatch, state, options, do_peers_agree, expected
):
    """The peers agree if they let an empty node bootstrap, or still count a member as one of them."""
    for name in ("should_bootstrap", "_is_still_member"):
        monkeypatch.setattr(bootstrap, name, AsyncMock(return_value=do_peers_agree))
    if state == "joining":
        ensure_directory_id(directory)
    elif state == "member":
        directory.claim(NodeIdentity(OURS, 1, MEMBERS))
    before = directory.metadata
    if isinstance(expected, str):
        with pytest.raises(DirectoryError, match=expected):
            resolve(directory, options)
        assert directory.metadata == before
    elif expected is JOINED:
        assert resolve(directory, options) is JOINED
        stored = directory.metadata.identity
        assert (stored.cluster_id, stored.node_id) == ("", 0) and stored.instance
        assert (before is not None and stored.instance == before.identity.instance) == (state == "joining")
    else:
        identity = resolve(directory, options)
        assert (identity.node_id, identity.members) == (1, expected) and len(identity.cluster_id) == 32
        assert identity == (before or directory.metadata).identity
    assert network.join.called == (expected is JOINED)


@pytest.mark.parametrize(
    ("options", "asked", "own", "vote"),
    [("join", "b:1", "a:1", True), ("learner", "b:1", "a:99", False), ("standby", "inviter:1", "a:1", False)],
)
def test_a_node_joins_with_the_requested_role_and_its_real_port(directory, network, options, asked, own, vote):
    assert resolve(directory, options) is JOINED
    call = network.join.call_args
    assert (call.args, call.kwargs["vote"]) == ((directory, (asked,), own), vote)
    network.service.report_joined.assert_called_once_with(JOINED.node_id)


def test_a_replaced_node_starts_under_its_new_id(directory, network, monkeypatch):
    monkeypatch.setattr(bootstrap, "find_leaders", AsyncMock(return_value=[]))
    directory.claim(JOINED)
    assert resolve(directory, "member").node_id == JOINED.node_id


@pytest.mark.parametrize("cluster_id", ["", OURS, OTHER])
def test_a_member_does_not_start_with_a_join_address_in_another_cluster(directory, network, cluster_id):
    identity = directory.claim(JOINED)
    network.identify_nodes.return_value = {"b:1": pb.IdentifyReply(cluster_id=cluster_id)}
    with pytest.raises(DirectoryError, match=OTHER) if cluster_id == OTHER else nullcontext():
        assert resolve(directory, "join") == identity


@pytest.mark.parametrize(
    ("initial", "current", "cluster_id", "expected"),
    [
        (MEMBERS, MEMBERS, "", "silent"),
        ({}, {}, "", "silent"),
        ({}, {1: "a:1", 2: "x:1"}, "", "warning"),
        (MEMBERS, {1: "x:1"}, "", "warning"),
        ({1: "y:1"}, {1: "x:1"}, "", "refusal"),
        ({1: "127.0.0.1:9"}, {1: "x:1"}, "", "refusal"),
        ({1: "127.0.0.1:9"}, {1: "127.0.0.1:9", 2: "127.0.0.1:10"}, "", "refusal"),
        ({1: ""}, {1: "", 2: "x:1"}, "", "refusal"),
        ({1: "y:1"}, {1: "x:1"}, OURS, "silent"),
    ],
)
def test_the_member_list_must_fit_the_directory(tmp_path, caplog, initial, current, cluster_id, expected):
    options = NodeOptions(1, tmp_path, MEMBERS, cluster_id=cluster_id)
    with pytest.raises(DirectoryError, match="share no address") if expected == "refusal" else nullcontext():
        asyncio.run(bootstrap.check_member_list(options, NodeIdentity(OURS, 1, initial), current))
    assert ("--member differs" in caplog.text) == (expected == "warning")


@pytest.mark.parametrize("address", ["", "127.0.0.1:25641", "[::1]:7441", "localhost:7441"])
def test_a_restored_database_founds_a_cluster_only_when_all_other_nodes_are_empty(tmp_path, network, address):
    def check(options, *rounds):
        network.identify_nodes.reset_mock()
        network.identify_nodes.side_effect = rounds
        asyncio.run(bootstrap.check_member_list(options, NodeIdentity(OURS, 1, {1: address}), {1: address}))
        assert network.identify_nodes.call_count == len(rounds)

    options, empty = NodeOptions(1, tmp_path, MEMBERS | {3: "c:1"}, rejoin=True), pb.IdentifyReply(empty=True)
    check(options, {}, {"b:1": empty}, {"b:1": empty, "c:1": empty})
    check(NodeOptions(1, tmp_path, {1: "a:1"}), {})
    with pytest.raises(DirectoryError, match=f"c:1 belongs to cluster {OTHER}"):
        check(options, {"b:1": empty}, {"b:1": empty, "c:1": pb.IdentifyReply(cluster_id=OTHER)})
    with pytest.raises(DirectoryError, match="Remove --no-rejoin"):
        check(replace(options, may_rejoin=False))


@pytest.mark.parametrize(
    ("options", "own", "running", "is_refused"),
    [
        ("none", OURS, OURS, True),
        ("none", OURS, OTHER, False),
        ("none", "", "", False),  # two directories without an id need not be copies
        ("learner", OURS, OURS, False),  # port 0 is no address to ask
    ],
)
def test_a_member_does_not_start_if_it_already_runs_at_its_address(
    directory, network, options, own, running, is_refused
):
    directory.claim(JOINED)
    directory.metadata = replace(directory.metadata, identity=replace(JOINED, instance=own))
    network.identify_nodes.return_value = {OPTIONS[options]["listen"]: pb.IdentifyReply(instance=running)}
    with pytest.raises(DirectoryError, match="already running") if is_refused else nullcontext():
        assert resolve(directory, options).node_id == JOINED.node_id


def test_a_proven_copy_does_not_start_even_if_the_original_is_unreachable(directory, network):
    directory.claim(JOINED)
    record_start(directory.path)
    record_proven_copy(directory.path)
    with pytest.raises(DirectoryError, match="is a copy of node 7"):
        resolve(directory, "none")
