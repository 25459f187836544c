"""Membership values: applying changes, rejecting invalid changes, and serialization."""

from __future__ import annotations

import json
from dataclasses import replace
from itertools import pairwise
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from raftstorage.node.raft.membership import (
    MAX_PAST_TIMELINES,
    TIMELINE_FEATURE_LEVEL,
    Change,
    Member,
    MemberRole,
    Membership,
    MembershipError,
    apply_change,
    force_single_member,
    leave_joint,
    start_timeline,
)

VOTER, LEARNER, LEAVING = MemberRole.VOTER, MemberRole.LEARNER, MemberRole.LEAVING
A, B = "a" * 32, "b" * 32

BEGIN = Membership.initial({1: "one:1", 2: "two:1", 3: "three:1"}, {4: "four:1"})
GOLDEN = (
    b'{"format":1,"highest_id":7,"level":2,"members":['
    b'{"address":"one:1","id":1,"instance":"' + A.encode() + b'","role":"voter","version":2},'
    b'{"address":"","id":3,"instance":"","role":"leaving","version":2},'
    b'{"address":"caf\\u00e9:1","id":7,"instance":"","role":"learner","version":3}],"outgoing":[1,3]}'
)
GOLDEN_MEMBERSHIP = Membership(
    (Member(1, VOTER, "one:1", A, 2), Member(3, LEAVING, "", "", 2), Member(7, LEARNER, "café:1", "", 3)),
    frozenset({1, 3}),
    7,
    2,
)


def nodes(*some: int) -> frozenset[int]:
    return frozenset(some)


# ---- changes -------------------------------------------------------------------------------------------------


def test_a_new_cluster() -> None:
    assert BEGIN.voters == {1, 2, 3}
    assert BEGIN.learners == {4}
    assert BEGIN.configurations == (nodes(1, 2, 3),)
    assert (BEGIN.is_joint, BEGIN.highest_id, BEGIN.ids) == (False, 4, nodes(1, 2, 3, 4))
    assert BEGIN.addresses == {1: "one:1", 2: "two:1", 3: "three:1", 4: "four:1"}
    assert BEGIN.member(4) == Member(4, LEARNER, "four:1")
    assert BEGIN.member(5) is None
    assert Membership.initial([2, 1]).members == (Member(1), Member(2))


@pytest.mark.parametrize(("voters", "learners"), [((), (1,)), ((0, 1), ()), ((1,), (0,)), ((1, 2), (2,))])
def test_invalid_initial_memberships_are_rejected(voters: tuple[int, ...], learners: tuple[int, ...]) -> None:
    with pytest.raises(ValueError, match=r"both voters and learners|at least one voter"):
        Membership.initial(voters, learners)


def test_an_unconfigured_node_has_a_membership_without_members() -> None:
    empty = Membership()
    assert (empty.configurations, empty.is_joint, empty.has_vote(1)) == ((nodes(),), False, False)
    assert Membership.decode(empty.encode()) == empty


@pytest.mark.parametrize(
    "change",
    [
        Change(add=(Member(5, LEARNER, "five:1"),)),
        Change(remove=nodes(4)),
        Change(update=(Member(2, VOTER, "other:1", A, 1),)),
        Change(add=(Member(9, LEARNER), Member(7, LEARNER)), remove=nodes(4)),
    ],
)
def test_a_change_that_keeps_the_voters_takes_one_step(change: Change) -> None:
    """Thesis 4.2.1: only voters are in majorities."""
    after = apply_change(BEGIN, change)
    assert after.configurations == BEGIN.configurations
    assert list(after.ids) == sorted(after.ids)
    assert after.highest_id == max([4, *(member.node_id for member in change.add)])


@pytest.mark.parametrize(
    ("change", "joint", "voters", "learners", "members"),
    [
        (Change(promote=nodes(4)), (1, 2, 3, 4), (1, 2, 3, 4), (), (1, 2, 3, 4)),
        (Change(remove=nodes(3)), (1, 2), (1, 2), (4,), (1, 2, 4)),
        (Change(demote=nodes(3)), (1, 2), (1, 2), (3, 4), (1, 2, 3, 4)),
        (Change(add=(Member(5),)), (1, 2, 3, 5), (1, 2, 3, 5), (4,), (1, 2, 3, 4, 5)),
        (Change(promote=nodes(4), remove=nodes(1, 2, 3)), (4,), (4,), (), (4,)),
        (Change(remove=nodes(3, 4), add=(Member(5),)), (1, 2, 5), (1, 2, 5), (), (1, 2, 5)),
    ],
)
def test_a_change_of_voters_uses_joint_consensus(
    change: Change, joint: Any, voters: Any, learners: Any, members: Any
) -> None:
    """Paper, section 6: first both majorities are required, then only the new majority."""
    during = apply_change(BEGIN, change)
    assert during.is_joint
    assert during.configurations == (nodes(*joint), nodes(1, 2, 3))
    assert during.ids >= {1, 2, 3}, "departing voters must remain members while joint"
    after = leave_joint(during)
    assert (after.is_joint, after.voters, after.learners, after.ids) == (
        False,
        nodes(*voters),
        nodes(*learners),
        nodes(*members),
    )
    assert all(member.role is not LEAVING for member in after.members)
    assert after.highest_id == during.highest_id


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        (Change(), "nothing would change"),
        (Change(update=(Member(1, LEARNER, "one:1"),)), "nothing would change"),
        (Change(promote=nodes(5)), "node 5 is not a member"),
        (Change(update=(Member(5),)), "node 5 is not a member"),
        (Change(remove=nodes(5)), "node 5 is not a member"),
        (Change(promote=nodes(4), remove=nodes(4)), "node 4 appears more than once"),
        (Change(add=(Member(5), Member(5))), "node 5 appears more than once"),
        (Change(add=(Member(5),), remove=nodes(5)), "node 5 appears more than once"),
        (Change(add=(Member(4, LEARNER),)), "id 4 was used before; the next free id is 5"),
        (Change(add=(Member(5, LEAVING),)), "node 5 cannot be added"),
        (Change(add=(Member(1 << 62),)), "cannot be added"),
        (Change(promote=nodes(3)), "node 3 is a voter already"),
        (Change(demote=nodes(4)), "node 4 is a learner already"),
        (Change(remove=nodes(1, 2, 3)), "without a voter"),
        (Change(demote=nodes(1, 2), remove=nodes(3)), "without a voter"),
        (Change(update=(Member(1, VOTER, "two:1"),)), "the address two:1 belongs to node 2"),
        (Change(update=(Member(1, VOTER, "x:1"), Member(2, VOTER, "x:1"))), "the address x:1 belongs to node 2"),
        (Change(update=(Member(1, VOTER, "", A), Member(2, VOTER, "", A))), "directory a+ would belong to two"),
        (Change((Member(5, VOTER, "x:1"),), update=(Member(1, VOTER, "x:1"),)), "x:1 belongs to node 5"),
        (Change(add=(Member(5, VOTER, "x:1"), Member(6, VOTER, "x:1"))), "address x:1 would belong to two"),
        (Change(add=(Member(5, VOTER, "", A), Member(6, VOTER, "", A))), "directory a+ would belong to two"),
        (Change(level=1), "node 1 supports only feature level 0, but the cluster would use level 1"),
    ],
)
def test_invalid_changes_are_rejected_with_a_reason(change: Change, reason: str) -> None:
    with pytest.raises(MembershipError, match=reason):
        apply_change(BEGIN, change)


def test_one_change_of_voters_at_a_time() -> None:
    joint = apply_change(BEGIN, Change(promote=nodes(4)))
    with pytest.raises(MembershipError, match="in progress"):
        apply_change(joint, Change(add=(Member(5, LEARNER),)))


def test_the_id_of_a_removed_node_is_not_reused() -> None:
    gone = apply_change(apply_change(BEGIN, Change(add=(Member(6, LEARNER),))), Change(remove=nodes(6)))
    for used in (5, 6):
        with pytest.raises(MembershipError, match=f"id {used} was used before; the next free id is 7"):
            apply_change(gone, Change(add=(Member(used, LEARNER),)))


def test_a_lost_node_is_replaced_at_its_address() -> None:
    """The new node is added, the old node is removed, and then the new node reports its directory id."""
    both = apply_change(BEGIN, Change(add=(Member(5, LEARNER, "three:1"),)))
    with pytest.raises(MembershipError, match="address three:1 belongs to node"):
        apply_change(both, Change(update=(Member(4, LEARNER, "three:1"),)))
    updated = apply_change(both, Change(update=(Member(5, LEARNER, "three:1", A),)))
    swapped = leave_joint(apply_change(updated, Change(promote=nodes(5), remove=nodes(3))))
    assert swapped.addresses == {1: "one:1", 2: "two:1", 4: "four:1", 5: "three:1"}


def test_members_exchange_their_addresses() -> None:
    """Addresses may also move along a chain. Only the resulting addresses must be unique."""
    swapped = apply_change(BEGIN, Change(update=(Member(2, VOTER, "three:1"), Member(3, VOTER, "two:1"))))
    assert swapped.addresses == {1: "one:1", 2: "three:1", 3: "two:1", 4: "four:1"}
    moved = apply_change(BEGIN, Change(update=(Member(2, VOTER, "three:1"), Member(3, VOTER, "new:1"))))
    assert moved.addresses == {1: "one:1", 2: "three:1", 3: "new:1", 4: "four:1"}


def test_the_error_names_the_node_whose_update_is_invalid() -> None:
    updates = Member(2, VOTER, "three:1"), Member(3, VOTER, "four:1")
    with pytest.raises(MembershipError, match="four:1 belongs to node 4") as refusal:
        apply_change(BEGIN, Change(update=updates))
    assert refusal.value.node_id == 3


def test_an_update_keeps_the_role_and_unspecified_fields() -> None:
    known = apply_change(BEGIN, Change(update=(Member(4, VOTER, "", A, 3),)))
    assert known.member(4) == Member(4, LEARNER, "four:1", A, 3)
    moved = apply_change(known, Change(update=(Member(4, VOTER, "new:1"),)))
    assert moved.member(4) == Member(4, LEARNER, "new:1", A, 3)


def test_a_node_is_bound_to_its_directory() -> None:
    known = apply_change(BEGIN, Change(update=(Member(3, VOTER, "", A),)))
    with pytest.raises(MembershipError, match="bound to the directory"):
        apply_change(known, Change(update=(Member(3, VOTER, "", B),)))
    for other in (Change(update=(Member(2, VOTER, "", A),)), Change(add=(Member(5, LEARNER, "", A),))):
        with pytest.raises(MembershipError, match="would belong to two members"):
            apply_change(known, other)


def test_the_feature_level_needs_support_from_all_members_and_never_decreases() -> None:
    updated = apply_change(BEGIN, Change(update=tuple(Member(node, max_level=2) for node in (1, 2, 3))))
    with pytest.raises(
        MembershipError, match="node 4 supports only feature level 0, but the cluster would use level 2"
    ):
        apply_change(updated, Change(level=2))
    raised = apply_change(updated, Change(update=(Member(4, max_level=3),), level=2))
    assert (raised.level, raised.is_joint) == (2, False)
    with pytest.raises(MembershipError, match="cannot be lowered"):
        apply_change(raised, Change(level=1))
    with pytest.raises(
        MembershipError, match="node 5 supports only feature level 1, but the cluster would use level 2"
    ):
        apply_change(raised, Change(add=(Member(5, LEARNER, max_level=1),)))
    with pytest.raises(MembershipError, match="node 4 supports only feature level 1"):
        apply_change(raised, Change(update=(Member(4, max_level=1),)))
    assert apply_change(raised, Change(add=(Member(5, LEARNER, max_level=2),))).level == 2


# ---- bytes ---------------------------------------------------------------------------------------------------


def test_timelines_are_remembered_and_only_a_forced_cluster_abandons_them() -> None:
    with pytest.raises(MembershipError, match="feature level"):
        start_timeline(replace(BEGIN, level=TIMELINE_FEATURE_LEVEL - 1), "a")
    first = force_single_member(BEGIN, 2, TIMELINE_FEATURE_LEVEL, "a")
    assert first.members == (Member(2, VOTER, "two:1", max_level=TIMELINE_FEATURE_LEVEL),)
    assert (first.highest_id, first.level, first.past_timeline_ids) == (4, TIMELINE_FEATURE_LEVEL, ())
    second = apply_change(first, Change(timeline_id="b"))
    forced = force_single_member(second, 7, TIMELINE_FEATURE_LEVEL, "c")
    assert (forced.voters, forced.highest_id) == (nodes(7), 7)
    latest = apply_change(forced, Change(timeline_id="d"))
    assert [
        (each.timeline_id, each.past_timeline_ids, each.abandoned_timeline_ids)
        for each in (second, forced, latest)
    ] == [
        ("b", ("a",), ()),
        ("c", ("a", "b"), ("a", "b")),
        ("d", ("a", "b", "c"), ("a", "b")),
    ]
    assert Membership.decode(latest.encode()) == latest
    past = tuple(map(str, range(MAX_PAST_TIMELINES)))
    assert start_timeline(replace(latest, past_timeline_ids=past), "e").past_timeline_ids == (*past[1:], "d")


def test_the_encoding_matches_format_1() -> None:
    """Existing logs and databases contain these bytes, so they must stay readable."""
    assert GOLDEN_MEMBERSHIP.encode() == GOLDEN
    assert Membership.decode(GOLDEN) == GOLDEN_MEMBERSHIP


def altered(**fields: Any) -> bytes:
    return json.dumps(json.loads(GOLDEN) | fields, sort_keys=True, separators=(",", ":")).encode()


def altered_member(position: int, **fields: Any) -> bytes:
    members = json.loads(GOLDEN)["members"]
    members[position] |= fields
    return altered(members=members)


@pytest.mark.parametrize(
    "data",
    [
        b"",
        b"\xff",
        b"{",
        b"[]",
        b"1",
        b"{}",
        b"[" * 100_000,
        GOLDEN + b" ",
        GOLDEN.replace(b'"format":1', b'"format": 1'),
        altered(format=2),
        altered(format=True),
        altered(more=1),
        altered(level=-1),
        altered(level="2"),
        altered(level=2.0),
        altered(level=1 << 62),
        altered(highest_id=6),
        altered(outgoing=[3, 1]),
        altered(outgoing=[1, 1, 3]),
        altered(outgoing=[1, 3, 5]),
        altered(outgoing=[1]),
        altered(outgoing=[]),
        altered(outgoing=[[1]]),
        altered(outgoing=None),
        altered(members=[]),
        altered(members=[None]),
        altered(members=json.loads(GOLDEN)["members"][::-1]),
        altered_member(0, id=0),
        altered_member(0, id=True),
        altered_member(1, id=7),
        altered_member(0, role="king"),
        altered_member(0, role=[]),
        altered_member(0, role="learner"),
        altered_member(0, address=None),
        altered_member(0, instance=1),
        altered_member(0, version=None),
        altered_member(0, more=1),
    ],
)
def test_invalid_encodings_are_rejected(data: bytes) -> None:
    with pytest.raises(ValueError):
        Membership.decode(data)


@given(st.binary(max_size=60) | st.text(max_size=60).map(str.encode))
def test_decoding_arbitrary_bytes_raises_only_value_error(data: bytes) -> None:
    with pytest.raises(ValueError):
        Membership.decode(data)


members = st.builds(
    Member,
    st.integers(1, 9),
    st.sampled_from([VOTER, LEARNER]),
    st.text(max_size=4),
    st.sampled_from(["", A, B]),
    st.integers(0, 3),
)
some = st.frozensets(st.integers(1, 9), max_size=2)
changes = st.builds(
    Change, st.lists(members, max_size=2).map(tuple), some, some, some, st.lists(members, max_size=1).map(tuple)
)


@given(st.lists(changes, max_size=12))
def test_successive_memberships_decode_and_have_overlapping_quorums(expected: list[Change]) -> None:
    """Paper, section 6: majorities of consecutive memberships always share a node."""
    now = BEGIN
    for change in expected:
        before = now
        try:
            now = apply_change(now, change)
        except MembershipError:
            continue
        chain = [before, now, leave_joint(now)] if now.is_joint else [before, now]
        for one, successor in pairwise(chain):
            assert Membership.decode(successor.encode()) == successor
            assert successor.highest_id >= max(one.highest_id, *successor.ids)
            assert set(one.configurations) & set(successor.configurations), (
                "successive memberships must share a set of voters"
            )
            assert replace(successor, outgoing=frozenset()).voters
        now = chain[-1]
