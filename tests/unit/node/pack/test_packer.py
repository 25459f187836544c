"""Tests of which pack requests are accepted, rejected, or treated as already done."""

from __future__ import annotations

import pytest
from raftstorage.node.raft.types import Entry, EntryKind
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.tids import timestamp_tid

from tests.support.engine_commands import p64
from tests.unit.node.engine.catalog_commands import enable_databases
from tests.unit.node.engine.site_commands import TAKEOVER
from tests.unit.node.pack.harness import ONE, TWO, PackerNode, leading


@pytest.fixture
def node() -> PackerNode:
    return leading()


def test_repeated_request_runs_one_pack(node: PackerNode) -> None:
    node.write({0: []})
    assert node.pack() is None
    assert node.pack() is None
    node.apply()
    assert [event.pack.pack_id for event in node.replies] == [ONE, ONE]
    assert node.engine.applied_index == 2
    node.replies.clear()
    again = node.pack()
    assert again is not None and again.pack.pack_id == ONE


def test_second_pack_is_rejected_while_one_runs(node: PackerNode) -> None:
    node.write({0: [], 1: []})
    node.pack()
    refused = node.pack(TWO)
    assert refused is not None and refused.failure.reason == pb.BUSY
    node.apply()
    node.replies.clear()
    for _ in range(2):
        refused = node.pack(TWO)
        assert refused is not None and refused.failure.reason == pb.BUSY
        assert "another pack is in progress" in refused.failure.message and refused.failure.retry_after_ms
        node.packer.step()
    node.finish()
    node.write({1: []})
    assert node.pack(TWO) is None


@pytest.mark.parametrize("collect", [True, False])
@pytest.mark.parametrize("then", [True, False])
def test_finished_pack_is_reported_done_while_another_runs(node: PackerNode, collect: bool, then: bool) -> None:
    """A client may poll for its progress only after another client's pack has been accepted."""
    first = node.write({0: [], 1: []})
    node.pack(ONE, first, collect)
    node.finish()
    last = node.write({0: []})
    node.replies.clear()
    assert node.pack(TWO, last, then) is None
    before = len(node.log)
    for applied in (False, True):
        if applied:
            node.apply()
        assert applied is node.packer.is_busy
        done = node.pack(ONE, first, collect)
        assert done is not None and (done.pack.phase, done.pack.pack_id) == ("done", ONE)
        assert len(node.log) == (0 if applied else before)
    node.finish()
    assert node.engine.pack.pack_id == TWO and not node.packer.is_busy


def test_request_waits_for_a_running_pack_that_covers_it(node: PackerNode) -> None:
    node.write({0: [], 1: []})
    last = node.write({0: []})
    node.pack(ONE, last)
    node.apply()
    assert node.packer.is_busy
    same = node.pack(TWO, last)
    assert same is not None and same.failure.reason == pb.BUSY
    plain = node.pack(TWO, last, False)
    assert plain is not None and (plain.pack.phase, plain.pack.tid) == ("done", last)


@pytest.mark.parametrize("collect", [True, False])
def test_pack_to_an_earlier_or_equal_time_is_done_immediately(node: PackerNode, collect: bool) -> None:
    empty = node.pack(tid=timestamp_tid(node.now))
    assert empty is not None and (empty.pack.phase, empty.pack.tid, empty.pack.pack_id) == ("done", b"", ONE)
    first = node.write({0: [], 1: []})
    last = node.write({0: []})
    early = node.pack(tid=p64(int.from_bytes(first, "big") - 1))
    assert early is not None and (early.pack.phase, early.pack.tid) == ("done", b"")
    node.pack(tid=timestamp_tid(node.now))
    node.finish()
    node.replies.clear()
    before = node.engine.digest()
    for tid in (first, last, timestamp_tid(node.now)):
        done = node.pack(TWO, tid, collect)
        assert done is not None and (done.pack.phase, done.pack.tid, done.pack.pack_id) == ("done", last, TWO)
    assert node.engine.digest() == before and not node.log


def test_gc_can_follow_a_pack_without_gc(node: PackerNode) -> None:
    node.write({0: [], 1: []})
    node.pack(collect=False)
    node.finish()
    node.pack(TWO)
    node.finish()
    assert node.objects() == {0}


def test_pack_time_in_the_future_is_rejected(node: PackerNode) -> None:
    node.write({0: []})
    future = node.pack(tid=timestamp_tid(node.now + 61))
    assert future is not None and future.failure.reason == pb.INVALID
    assert node.pack(tid=timestamp_tid(node.now + 59)) is None
    node.finish()
    node.replies.clear()
    node._tid = int.from_bytes(timestamp_tid(node.now + 10_000), "big")
    last = node.write({0: []})  # This leader's clock is behind the latest committed tid.
    assert node.pack(TWO, last) is None


def test_pending_requests_fail_when_leadership_is_lost(node: PackerNode) -> None:
    node.write({0: []})
    node.pack()
    node.packer.lost_leadership()
    assert node.replies.pop().failure.reason == pb.LEADERSHIP_LOST
    node.packer.became_ready()
    node.log.clear()
    node.pack()
    node.term += 1
    node.log = [Entry(node.term, node.log[0].index, EntryKind.NOOP, b"")]
    node.apply()
    assert node.replies.pop().failure.reason == pb.LEADERSHIP_LOST
    node.leads = False
    refused = node.pack()
    assert refused is not None and refused.failure.reason == pb.NOT_LEADER


def test_pack_that_a_fence_overtakes_fails_and_removes_nothing(node: PackerNode) -> None:
    enable_databases(node.engine.databases)
    node.write({0: [], 1: []})
    fence = pb.SiteRequest(fence=pb.Fence(takeover_id=TAKEOVER, site="new:1"))
    node.propose(pb.Command(site=pb.SiteCommand(request=fence, stamp=7)).SerializeToString())
    assert node.pack() is None
    node.finish()
    assert [each.failure.reason for each in node.replies] == [pb.READ_ONLY]
    assert node.objects() == {0, 1} and not node.packer.is_busy


@pytest.mark.parametrize(("seconds_ahead", "is_rejected"), [(-9000, False), (3600, False), (3601, True)])
def test_a_client_whose_clock_is_far_ahead_cannot_pack(
    node: PackerNode, seconds_ahead: int, is_rejected: bool
) -> None:
    tid = node.write({0: []})
    request = pb.Pack(pack_id=ONE, tid=tid, clock=timestamp_tid(node.now + seconds_ahead))
    node.packer.pack(request, node.now, node.replies.append)
    node.finish()
    assert [each.failure.reason == pb.INVALID for each in node.replies] == [is_rejected]
    assert node.engine.packed_tid == (b"" if is_rejected else tid)


@pytest.mark.parametrize("has_led", [False, True])
def test_a_follower_leaves_garbage_collection_to_the_leader(has_led: bool) -> None:
    node = leading() if has_led else PackerNode()
    if has_led:
        node.packer.lost_leadership()
    tid = node.write({0: [], 1: []})
    node.propose(pb.Command(pack={"pack_id": ONE, "tid": tid, "collect": True}).SerializeToString())
    node.finish()
    assert node.objects() == {0, 1} and not node.packer.is_proposal_rejected
    node.packer.became_ready()
    assert node.packer.has_work and not node.packer.is_proposal_rejected
    node.finish()
    assert node.objects() == {0}


def test_progress_is_reported_until_the_removal_is_done(node: PackerNode) -> None:
    for _ in range(3):
        node.write({oid: [] for oid in range(5)})
    node.packer.records_per_step = 2
    node.pack(collect=False)
    node.apply()
    states = [node.packer.state()]
    while node.packer.step():
        states.append(node.packer.state())
    assert {(each.phase, each.unit, each.total) for each in states} == {
        ("removing", "objects", 5),
        ("removing", "transactions", 0),
    }
    done = [each.done for each in states if each.unit == "objects"]
    assert done == sorted(done) and set(done) - {5} == set(range(5))
    assert (node.packer.state().phase, node.packer.state().removed_records) == ("done", 10)
