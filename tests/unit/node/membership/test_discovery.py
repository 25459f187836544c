"""Leader discovery: which nodes are queried and dialled, and which leader may declare this node removed."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NoReturn, cast

import pytest
from raftstorage.node.datadir.identity import DirectoryError, NodeIdentity
from raftstorage.node.membership import discovery
from raftstorage.node.membership.join import LeaderStatus
from raftstorage.node.options import NodeOptions
from raftstorage.node.raft.membership import Member, Membership
from raftstorage.proto import admin_pb2 as pb

OWN, OTHER = "a" * 32, "b" * 32


def leading(
    *members: pb.MemberStatus,
    committed: int = 9,
    timeline_id: str = "",
    past_timeline_ids: Sequence[str] = (),
    recovered: bool = True,
) -> LeaderStatus:
    """Return a leader's status. Without `recovered`, a timeline change means that the leader started from a
    copy.
    """
    abandoned = past_timeline_ids if recovered else ()
    status = pb.StatusReply(
        cluster_id="c",
        commit_index=committed,
        timeline_id=timeline_id,
        past_timeline_ids=past_timeline_ids,
        abandoned_timeline_ids=abandoned,
    )
    return LeaderStatus("l:1", status, members)


class ScriptEnded(Exception):
    """The script has ended, and the node is still running."""


class ScriptedDriver:
    """A fake driver for node 1. Each item of `story` is the result of one discovery round: None if the node has
    contact with a leader, and otherwise the member list that the other nodes report.
    """

    leader = 2
    applied_index = 9
    membership = Membership((Member(1, address="a:1"),), highest_id=1)

    def __init__(self, story: Sequence[Sequence[int] | None], was_removed: bool) -> None:
        self.was_removed = was_removed
        self.members: Sequence[int] | None = None
        self._story = iter(story)

    @property
    def has_leader_contact(self) -> bool:
        try:
            self.members = next(self._story)
        except StopIteration:
            raise ScriptEnded from None
        return self.members is None

    def fail(self, error: BaseException) -> NoReturn:
        raise error


@pytest.mark.parametrize(
    ("story", "knows", "ends"),
    [
        ([(7,), (7,)], False, True),
        ([(), (7,), (7,)], False, True),
        ([None, None, (7,), (7,)], False, True),  # still a member, but disconnected for a while
        ([None, (7,), (7,)], True, False),  # it knows of its removal, which its status shows
        ([(), (), ()], False, False),
        ([(1, 7), (1, 7)], False, False),
        ([(7,), (1, 7), (7,)], False, False),  # reported by a deposed leader
        ([(7,), None, (7,)], False, False),
    ],
)
def test_a_node_that_was_removed_while_disconnected_exits(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, story: list[tuple[int, ...] | None], knows: bool, ends: bool
) -> None:
    """The node keeps running if its removal cannot be confirmed."""
    driver = ScriptedDriver(story, knows)

    async def find_leaders(addresses: Sequence[str], cluster_id: str) -> list[LeaderStatus]:
        assert (sorted(addresses), cluster_id) == (["b:1", "c:1"], "c" * 32)
        assert driver.members is not None
        return [leading(*(pb.MemberStatus(node_id=each) for each in driver.members))] if driver.members else []

    async def nodes_at(addresses: Sequence[str]) -> dict[str, pb.IdentifyReply]:
        return {}

    monkeypatch.setattr(discovery, "find_leaders", find_leaders)
    monkeypatch.setattr(discovery, "identify_nodes", nodes_at)
    monkeypatch.setattr(discovery, "DISCOVERY_INTERVAL_SECONDS", 0.0)
    options = NodeOptions(0, tmp_path, listen="a:1", join=["c:1"])
    identity = SimpleNamespace(node_id=1, cluster_id="c" * 32)
    members = SimpleNamespace(addresses=lambda: {1: "a:1", 2: "b:1", 3: ""})
    task = discovery.discover_leader(
        options, cast(Any, identity), cast(Any, driver), cast(Any, members), lambda addresses: None
    )
    with pytest.raises(
        DirectoryError if ends else ScriptEnded, match="to node 1, which was removed" if ends else "^$"
    ):
        asyncio.run(task)


def test_commits_during_the_query_do_not_make_the_leader_look_stale(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    driver = ScriptedDriver([[1, 2]], False)

    async def find_leaders(addresses: Sequence[str], cluster_id: str) -> list[LeaderStatus]:
        driver.applied_index = 12  # the leader's commit index was 9 when it responded
        return [leading(pb.MemberStatus(node_id=1), pb.MemberStatus(node_id=2))]

    monkeypatch.setattr(discovery, "find_leaders", find_leaders)
    monkeypatch.setattr(discovery, "DISCOVERY_INTERVAL_SECONDS", 0.0)
    options = NodeOptions(0, tmp_path, listen="a:1", join=["c:1"])
    identity, members = (
        SimpleNamespace(node_id=1, cluster_id="c" * 32),
        SimpleNamespace(addresses=lambda: {2: "b:1"}),
    )
    with pytest.raises(ScriptEnded):
        asyncio.run(
            discovery.discover_leader(
                options, cast(Any, identity), cast(Any, driver), cast(Any, members), lambda addresses: None
            )
        )
    assert "ignoring the leader" not in caplog.text


@pytest.mark.parametrize(
    ("responses", "dialled"),
    [
        ({}, "b:1"),
        ({"new:1": ("c", 2, "i")}, "new:1"),
        ({"new:1": ("c", 2, "i"), "b:1": ("c", 3, "j")}, "new:1"),  # a different node is now at its address
        ({"new:1": ("c", 2, "i"), "b:1": ("c", 2, "i")}, "b:1"),  # one of several names for the node
        ({"new:1": ("d", 2, "i")}, "b:1"),
        ({"new:1": ("c", 2, "another")}, "b:1"),
        ({"new:1": ("", 0, "i")}, "b:1"),
    ],
)
def test_without_a_leader_members_are_dialled_at_their_current_addresses(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, responses: dict[str, tuple[str, int, str]], dialled: str
) -> None:
    async def find_leaders(addresses: Sequence[str], cluster_id: str) -> list[LeaderStatus]:
        return []

    async def nodes_at(addresses: Sequence[str]) -> dict[str, pb.IdentifyReply]:
        assert sorted(addresses) == ["a:1", "b:1", "new:1"]
        return {
            address: pb.IdentifyReply(cluster_id=cluster, node_id=node, instance=instance)
            for address, (cluster, node, instance) in responses.items()
        }

    monkeypatch.setattr(discovery, "find_leaders", find_leaders)
    monkeypatch.setattr(discovery, "identify_nodes", nodes_at)
    monkeypatch.setattr(discovery, "DISCOVERY_INTERVAL_SECONDS", 0.0)
    driver = ScriptedDriver([()], was_removed=False)
    driver.membership = Membership(
        (Member(1, address="a:1"), Member(2, address="b:1", instance="i")), highest_id=2
    )
    options = NodeOptions(0, tmp_path, listen="a:2", join=["new:1"])
    identity = NodeIdentity("c", 1, {}, "own")
    members = SimpleNamespace(addresses=lambda: driver.membership.addresses)
    updates: list[Mapping[int, str]] = []
    with pytest.raises(ScriptEnded):
        asyncio.run(
            discovery.discover_leader(options, identity, cast(Any, driver), cast(Any, members), updates.append)
        )
    assert updates == [{1: "a:1", 2: dialled}]


@pytest.mark.parametrize(
    "members", [(), (Member(1, address="a:1"), Member(2, address="b:1"))], ids=["no members", "two members"]
)
def test_members_are_dialled_at_the_addresses_that_the_leader_reports(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, members: tuple[Member, ...]
) -> None:
    """Any node may have moved, and this node's own membership may be out of date or empty."""

    async def find_leaders(addresses: Sequence[str], cluster_id: str) -> list[LeaderStatus]:
        return [leading(pb.MemberStatus(node_id=1, address="a:1"), pb.MemberStatus(node_id=2, address="b:2"))]

    monkeypatch.setattr(discovery, "find_leaders", find_leaders)
    monkeypatch.setattr(discovery, "DISCOVERY_INTERVAL_SECONDS", 0.0)
    driver = ScriptedDriver([()], was_removed=False)
    driver.membership = Membership(members, highest_id=2)
    options, identity = NodeOptions(0, tmp_path, listen="a:2", join=["b:2"]), NodeIdentity("c", 1, {}, "own")
    others = SimpleNamespace(addresses=lambda: driver.membership.addresses)
    updates: list[Mapping[int, str]] = []
    with pytest.raises(ScriptEnded):
        asyncio.run(
            discovery.discover_leader(options, identity, cast(Any, driver), cast(Any, others), updates.append)
        )
    assert updates == [{1: "a:1", 2: "b:2"}]


@pytest.mark.parametrize(
    ("leader", "own", "message"),
    [
        (leading(), "", "removed from the cluster"),
        (leading(timeline_id=OWN), OWN, "removed from the cluster"),
        (leading(timeline_id=OTHER, past_timeline_ids=[OWN]), OWN, "was recovered without it"),
        (
            leading(timeline_id=OTHER, past_timeline_ids=[OWN], committed=8),
            OWN,
            "was recovered without it",
        ),  # regardless of what was lost with the other nodes
        # the timeline had no id
        (leading(timeline_id=OTHER, past_timeline_ids=["c"]), "", "timeline c, but the cluster was recovered"),
        (
            leading(pb.MemberStatus(node_id=1), timeline_id=OTHER, past_timeline_ids=[OWN]),
            OWN,
            "was recovered without it",
        ),  # recovered from a copy of this node
        # the node will catch up
        (leading(pb.MemberStatus(node_id=1, instance="own"), timeline_id=OTHER, past_timeline_ids=[OWN]), OWN, ""),
        (
            leading(timeline_id=OTHER, past_timeline_ids=[OWN], recovered=False),
            OWN,
            "",
        ),  # an old copy of a single-node cluster
        (
            leading(pb.MemberStatus(node_id=1), timeline_id=OTHER, past_timeline_ids=[OWN], recovered=False),
            OWN,
            "",
        ),
        (leading(timeline_id=OTHER), OWN, ""),  # bootstrapped again with the same cluster id
        (leading(committed=8), "", ""),  # the same, without a timeline id yet
        (leading(committed=8, timeline_id=OWN), OWN, ""),  # restored from an older copy
    ],
)
def test_a_different_database_cannot_remove_a_node(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, leader: LeaderStatus, own: str, message: str
) -> None:
    """Regression test: two intact nodes exited in favour of an empty database."""

    async def find_leaders(addresses: Sequence[str], cluster_id: str) -> list[LeaderStatus]:
        return [leader]

    async def nodes_at(addresses: Sequence[str]) -> dict[str, pb.IdentifyReply]:
        return {}

    monkeypatch.setattr(discovery, "find_leaders", find_leaders)
    monkeypatch.setattr(discovery, "identify_nodes", nodes_at)
    monkeypatch.setattr(discovery, "DISCOVERY_INTERVAL_SECONDS", 0.0)
    driver = ScriptedDriver([(), (), ()], was_removed=False)
    driver.membership = Membership((Member(1, address="a:1"),), highest_id=1, timeline_id=own)
    options, identity = NodeOptions(0, tmp_path, listen="a:1", join=["b:1"]), NodeIdentity("c", 1, {}, "own")
    members = SimpleNamespace(addresses=lambda: {1: "a:1"})
    with pytest.raises(DirectoryError if message else ScriptEnded, match=message or "^$"):
        asyncio.run(
            discovery.discover_leader(
                options, identity, cast(Any, driver), cast(Any, members), lambda addresses: None
            )
        )


@pytest.mark.parametrize("leads", [False, True])
def test_abandoned_members_exit_before_they_elect_their_own_leader(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, leads: bool
) -> None:
    """They exit in the first round, unless their own leader is up, in which case the recovery was a mistake."""
    own = leading(pb.MemberStatus(node_id=1, instance="own"), timeline_id=OWN)

    async def find_leaders(addresses: Sequence[str], cluster_id: str) -> list[LeaderStatus]:
        return [leading(timeline_id=OTHER, past_timeline_ids=[OWN]), *([own] if leads else [])]

    monkeypatch.setattr(discovery, "find_leaders", find_leaders)
    monkeypatch.setattr(discovery, "DISCOVERY_INTERVAL_SECONDS", 0.0)
    driver = ScriptedDriver([(), None, None], was_removed=False)
    driver.membership = Membership((Member(1, address="a:1"),), highest_id=1, timeline_id=OWN)
    options, identity = NodeOptions(0, tmp_path, listen="a:1", join=["b:1"]), NodeIdentity("c", 1, {}, "own")
    members = SimpleNamespace(addresses=lambda: {1: "a:1"})
    with pytest.raises(
        ScriptEnded if leads else DirectoryError, match="^$" if leads else "keep the old directory until"
    ):
        asyncio.run(
            discovery.discover_leader(
                options, identity, cast(Any, driver), cast(Any, members), lambda addresses: None
            )
        )


@pytest.mark.parametrize(("highest", "message"), [(3, "has never had a node 4"), (4, "^$"), (0, "^$")])
def test_a_leader_that_never_knew_a_node_has_not_removed_it(highest: int, message: str) -> None:
    """Node 1 was restored to when it was the only member, and has since committed more than the others."""
    leader = leading(pb.MemberStatus(node_id=1), committed=99, timeline_id=OWN)
    leader.status.highest_id = highest
    mine = Membership((Member(4, address="d:1"),), highest_id=4, timeline_id=OWN)
    assert re.search(message, discovery.distrust_reason(NodeIdentity("c", 4, {}, "own"), mine, 9, leader))
