"""Which nodes a client may use, and when it may keep what it has read."""

from __future__ import annotations

import pytest
from raftstorage.client.errors import ProtocolMismatch, WrongCluster
from raftstorage.client.routing import handshake
from raftstorage.client.routing.handshake import ClientState, Reconnect, Timeline
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.tids import Z64

OLDER, SEEN, NEWER = (number.to_bytes(8) for number in (4, 5, 6))
CLIENT = ClientState("a:1", SEEN, "ours", "mine", True, SEEN, Z64, (), (), False, False)
OPENING = {"database_id": "", "is_started": False, "has_pending_addresses": True}
UNCONFIRMED_OTHER = {"other_tids": (SEEN,), "unconfirmed_ids": (3,)}
MAJORITY = {"node_id": 1, "members": [{"node_id": node} for node in (1, 2, 3)]}
RESTORED = {"is_rolled_back": True, "leader": MAJORITY}
RENAMED = {"node_id": 1, "timeline_id": "next", "past_timeline_ids": ["mine"]}
WITH_LEADER = {"other_tids": (SEEN,), "is_leader_connected": True, "leader_id": 1}
AHEAD = {"timeline_id": "next", "past_timeline_ids": ["mine"], "other_tids": (SEEN,)}


def check(function, client, welcome, expected):
    """Call `function` for a client and a node that agree, except in the given fields."""
    fields = {
        "database_id": "ours",
        "node_id": 1,
        "last_tid": SEEN,
        "leader": {"node_id": 1, "timeline_id": "mine"},
    }
    arguments = CLIENT._replace(**client), pb.Welcome(**fields | welcome)
    if isinstance(expected, type):
        with pytest.raises(expected):
            function(*arguments)
    else:
        assert function(*arguments) is expected


def with_members(*addresses, ip="192.0.2.1"):
    members = [{"node_id": node, "address": each, "ip": ip} for node, each in enumerate(addresses, 1)]
    return {"leader": {"members": members}}


def test_the_highest_common_protocol_is_chosen():
    welcome = pb.Welcome(min_protocol_version=2, protocol_version=4)
    assert [handshake.choose_protocol("a:1", each, welcome) for each in ((1, 2), (1, 3), (4, 9))] == [2, 3, 4]
    with pytest.raises(ProtocolMismatch):
        handshake.choose_protocol("a:1", (5, 9), welcome)


@pytest.mark.parametrize(
    ("client", "welcome", "expected"),
    [
        ({}, {"database_id": "other"}, WrongCluster),
        (OPENING, {"database_id": "other"}, None),
        ({}, with_members("a:1", "b:1"), None),
        ({}, with_members("b:1", "a:1"), Reconnect),
        ({}, with_members("b:1", "a:1", ip=""), None),
        ({}, with_members("b:1", "c:1"), None),  # a:1 is a load balancer
        ({}, with_members("a:1") | {"node_id": 2}, None),
        (OPENING, with_members("a:1"), Reconnect),
        (OPENING, with_members("a:1", "b:1"), None),
        (OPENING | {"has_pending_addresses": False}, with_members("a:1"), None),
        (OPENING | {"database_id": "ours"}, with_members("a:1"), None),
        (OPENING | {"is_started": True}, with_members("a:1"), None),
    ],
)
def test_a_node_must_be_the_expected_member_of_the_cluster(client, welcome, expected):
    check(handshake.check_identity, client, welcome, expected)


@pytest.mark.parametrize(
    ("client", "welcome", "expected"),
    [
        ({}, {}, Timeline.SAME),
        ({}, {"leader": {}}, Timeline.SAME),
        ({"timeline_id": ""}, {}, Timeline.SAME),
        ({}, {"leader": RENAMED}, Timeline.RENAMED),
        ({}, {"leader": RENAMED | {"past_timeline_ids": []}}, WrongCluster),
        ({"other_tids": (SEEN,)}, {"leader": RENAMED}, Timeline.RENAMED),
        ({"other_tids": (SEEN,), "is_leader_connected": True}, {"leader": RENAMED}, WrongCluster),
        ({"other_tids": (SEEN,)}, {"leader": RENAMED | {"node_id": 0}}, WrongCluster),
        # A cluster that has just started from copied directories
        ({"latest": Z64}, {"leader": RENAMED, "last_tid": Z64}, Timeline.RENAMED),
        ({"latest": Z64}, {"leader": RENAMED | {"past_timeline_ids": []}, "last_tid": Z64}, WrongCluster),
        ({}, {"leader": RENAMED, "last_tid": Z64}, WrongCluster),
        (WITH_LEADER, {"leader": RENAMED}, Reconnect),
        (WITH_LEADER | {"leader_id": 2}, {"leader": RENAMED}, WrongCluster),
        (WITH_LEADER, {"leader": RENAMED | {"past_timeline_ids": []}}, WrongCluster),
        (AHEAD, {}, Reconnect),
        (AHEAD, {"leader": {"timeline_id": "other"}}, WrongCluster),
        (AHEAD, {"is_rolled_back": True}, WrongCluster),
        (AHEAD | {"other_tids": ()}, {}, WrongCluster),
        # Rollbacks
        ({}, {"is_rolled_back": True}, Timeline.ROLLED_BACK),
        ({}, {"is_rolled_back": True, "leader": {}}, Timeline.ROLLED_BACK),
        ({"timeline_id": ""}, {"is_rolled_back": True}, Timeline.ROLLED_BACK),
        ({}, {"is_rolled_back": True, "last_tid": Z64}, WrongCluster),
        ({"other_tids": (OLDER,)}, {"is_rolled_back": True}, Timeline.ROLLED_BACK),
        ({"other_tids": (OLDER, SEEN)}, {"is_rolled_back": True}, WrongCluster),
        ({"other_tids": (SEEN,)}, RESTORED, WrongCluster),
        (UNCONFIRMED_OTHER, RESTORED, Timeline.ROLLED_BACK),
        (UNCONFIRMED_OTHER | {"is_leader_connected": True}, RESTORED, Timeline.ROLLED_BACK),
        (UNCONFIRMED_OTHER | {"other_tids": (SEEN, SEEN)}, RESTORED, WrongCluster),
        (UNCONFIRMED_OTHER, RESTORED | {"leader": MAJORITY | {"members": [{"node_id": 1}]}}, WrongCluster),
        (UNCONFIRMED_OTHER, RESTORED | {"leader": MAJORITY | {"node_id": 0}}, WrongCluster),
        (UNCONFIRMED_OTHER, RESTORED | {"leader": MAJORITY | {"is_unconfirmed": True}}, WrongCluster),
        (UNCONFIRMED_OTHER, RESTORED | {"last_tid": Z64}, WrongCluster),
        (UNCONFIRMED_OTHER, {"leader": MAJORITY | RENAMED}, Timeline.RENAMED),
    ],
)
def test_a_client_follows_only_a_change_of_the_whole_cluster(client, welcome, expected):
    check(handshake.compare_timelines, client, welcome, expected)


@pytest.mark.parametrize(
    ("client", "welcome", "expected"),
    [
        ({}, {}, True),
        ({}, {"common_tid": SEEN}, False),
        ({}, {"packed": SEEN}, False),
        ({}, {"last_tid": SEEN}, False),
        ({"gap_end": NEWER}, {}, False),
        ({"database_id": ""}, {}, False),
        ({"after_tid": b""}, {"common_tid": OLDER}, False),
        ({"after_tid": Z64, "latest": Z64}, {}, False),
        ({"after_tid": OLDER}, {"common_tid": OLDER}, False),
    ],
)
def test_a_pack_past_the_client_needs_proof_of_a_common_history(client, welcome, expected):
    check(handshake.is_history_unverifiable, client, {"packed": NEWER, "last_tid": NEWER} | welcome, expected)
