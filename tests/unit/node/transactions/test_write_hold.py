"""The leader's and the engine's side of an in-place restore: the hold, the precondition and older transactions."""

from __future__ import annotations

from dataclasses import replace

import pytest
from raftstorage.node.raft.membership import Membership
from raftstorage.node.raft.types import Entry, EntryKind
from raftstorage.node.transactions.pending import LockRequest
from raftstorage.node.transactions.write_hold import DRAIN_TIMEOUT_SECONDS, HOLD_LEASE_SECONDS
from raftstorage.proto import IN_PLACE_LEVEL
from raftstorage.proto import storage_pb2 as pb

from tests.support.engine_commands import feed, in_fragments
from tests.unit.node.transactions.harness import NOW, A, B, C, CoordinatorNode, change, oid

OPERATOR = "the operator's session"


@pytest.fixture
def node():
    """A node with the objects 1 and 2."""
    node = CoordinatorNode()
    membership = replace(Membership.initial({1: "a:1"}), level=IN_PLACE_LEVEL)
    node.engine.apply(Entry(1, 1, EntryKind.MEMBERSHIP, membership.encode()))
    node.commit(bytes(16), change(1, 2))
    node.apply()
    return node


def plan(node, *oids):
    restore = change(*oids)
    restore.in_place.last_tid, restore.in_place.pack_version = node.engine.last_tid, node.engine.pack.version
    return restore


def apply_directly(node, transaction_id, *parts):
    """Apply a transaction that no leader has checked."""
    return feed(node.engine, *in_fragments(transaction_id, int.from_bytes(node.engine.last_tid) + 1, *parts))[-1]


@pytest.mark.parametrize("fragments", [(), (change(2),)], ids=["small", "large"])
@pytest.mark.parametrize("meanwhile", ["nothing", "commit", "pack", "collect"])
def test_a_restore_applies_only_to_the_state_that_it_was_planned_on(node, meanwhile, fragments):
    pack = pb.Command(pack=pb.PackCommand(pack_id=C, tid=node.engine.last_tid, collect=True)).SerializeToString()
    if meanwhile == "collect":
        feed(node.engine, pack)
    restore = plan(node, 1)
    if meanwhile == "commit":
        apply_directly(node, A, change(3))
    elif meanwhile == "pack":
        feed(node.engine, pack)
    elif meanwhile == "collect":
        feed(node.engine, pb.Command(collect=pb.CollectCommand(pack_id=C, oids=oid(2))).SerializeToString())
    outcome = apply_directly(node, B, *fragments, restore)
    assert bool(outcome.conflicts) == (outcome.tid is None) == (meanwhile != "nothing")


def test_a_transaction_that_began_before_a_restore_conflicts_on_every_path(node):
    before = node.engine.last_tid
    restored = apply_directly(node, A, plan(node, 1)).tid
    node.engine.reload()
    node.engine.reader.current_serials([oid(2)])  # a cached serial enables the fast path
    unrelated = change(2, base=before)
    unrelated.snapshot = before
    assert apply_directly(node, B, unrelated).conflicts
    assert not node.coordinator.try_lock(LockRequest(None, B, unrelated.SerializeToString(), [oid(2)], []))
    assert "was restored" in node.vote(B, unrelated)[0].vote.conflicts[0].message
    (unmergeable,) = node.vote(B, change(1, base=before))[0].vote.conflicts  # from an older client
    assert unmergeable.reason == pb.READ_CONFLICT
    unrelated.snapshot = restored
    assert apply_directly(node, B, unrelated).tid


def test_a_hold_lets_earlier_votes_finish_for_a_while(node):
    node.vote(A, change(3))
    node.vote(B, change(4))
    assert not node.coordinator.hold_writers(OPERATOR, NOW).writers_held.is_drained
    finished, later = node.finish(A), NOW + DRAIN_TIMEOUT_SECONDS
    assert not node.coordinator.hold_writers(OPERATOR, later).writers_held.is_drained
    node.apply()
    assert node.coordinator.hold_writers(OPERATOR, later).writers_held.is_drained
    assert finished[0].committed.tid
    assert node.finish(B)[0].failure.reason == pb.LEASE_EXPIRED
    assert node.commit(B, change(4))[0].failure.reason == pb.BUSY
    assert node.coordinator.hold_writers("another operator", later).failure.reason == pb.BUSY


@pytest.mark.parametrize("end", ["lease", "session", "leadership"])
def test_a_hold_ends_without_its_owner(node, end):
    node.coordinator.hold_writers(OPERATOR, NOW)
    assert node.vote(A, change(3))[0].failure.reason == pb.BUSY
    assert not node.coordinator.try_lock(LockRequest(None, A, b"", [oid(3)], []))
    if end == "session":
        node.coordinator.on_session_closed(OPERATOR, NOW)
    elif end == "leadership":
        node.coordinator.on_leadership_lost()
    assert node.vote(A, change(3), NOW + HOLD_LEASE_SECONDS * (end == "lease"))[0].HasField("vote")


def test_a_hold_outlasts_its_lease_while_the_restore_is_in_the_log(node):
    node.commit(A, plan(node, 1))
    node.coordinator.hold_writers(OPERATOR, NOW)
    assert node.vote(B, change(3), NOW + HOLD_LEASE_SECONDS)[0].failure.reason == pb.BUSY
    node.apply()
    assert node.vote(B, change(3), NOW + HOLD_LEASE_SECONDS)[0].HasField("vote")


@pytest.mark.parametrize("paused", [OPERATOR, "another session"])
def test_a_pause_of_its_owners_stream_extends_a_hold(node, paused):
    node.coordinator.hold_writers(OPERATOR, NOW)
    node.coordinator.extend_leases(paused, 1)
    assert node.vote(A, change(3), NOW + HOLD_LEASE_SECONDS)[0].HasField("failure") == (paused is OPERATOR)
