"""Tests that a pack waits for subscribers, until a timeout or until disk space is low."""

from __future__ import annotations

import logging

import pytest
from raftstorage.node.raft.types import Entry, EntryKind
from raftstorage.proto import storage_pb2 as pb

from tests.support.engine_commands import p64
from tests.unit.node.engine.catalog_commands import LEVEL
from tests.unit.node.engine.site_commands import send_fence
from tests.unit.node.pack.harness import ONE, TWO, PackerNode, leading


@pytest.fixture
def node() -> PackerNode:
    """A node with an object that changed twice, some garbage, and a subscriber that lacks the last transaction."""
    node = leading()
    node.write({0: [1], 1: [], 2: []})
    node.subscribe("nightly", node.write({0: [1]}))
    node.write({0: [1]})
    return node


def revisions(node: PackerNode) -> int:
    return len(node.engine.reader.history(p64(0), 9)[0])


def test_pack_stops_at_the_subscriber_and_resumes_later(node: PackerNode) -> None:
    copied, last = node.engine.subscriptions.by_name["nightly"].tid, node.engine.last_tid
    node.pack()
    node.finish()
    (response,) = node.replies
    assert (response.pack.tid, response.pack.requested_tid) == (copied, last)
    (awaited,) = response.pack.awaited_subscribers
    assert (awaited.name, awaited.until) == ("nightly", int(node.now + 1000) * 1000)
    assert (revisions(node), node.objects()) == (2, {0, 1})
    node.packer.resume_deferred_pack()
    assert node.log == []
    node.subscribe("nightly", last)
    node.packer.resume_deferred_pack()
    node.finish()
    assert (revisions(node), node.engine.packed_tid, node.engine.subscriptions.waiting_pack) == (1, last, None)
    assert not node.packer.state().awaited_subscribers


def test_client_sees_the_pack_resume_when_the_subscriber_catches_up(node: PackerNode) -> None:
    """A continuous subscriber lags by a few seconds, so the pack that was started should run to completion."""
    node.pack()
    node.apply()
    node.subscribe("nightly", node.engine.last_tid)
    node.packer.resume_deferred_pack()
    node.apply()
    response = node.pack()
    assert response is not None and (response.pack.phase, response.pack.tid) == ("marking", node.engine.last_tid)
    node.finish()
    response = node.pack()
    assert response is not None and response.pack.phase == "done"


@pytest.mark.parametrize("case", ["time", "room", "gone"])
def test_pack_does_not_wait_forever(node: PackerNode, case: str, caplog: pytest.LogCaptureFixture) -> None:
    node.pack(collect=False)
    node.finish()
    node.packer.lost_leadership()
    node.packer.became_ready()  # Simulate a new leader.
    node.now += 999
    node.packer.resume_deferred_pack()
    assert node.log == []
    match case:
        case "time":
            node.subscribe(
                "nightly", node.engine.subscriptions.by_name["nightly"].tid
            )  # The subscriber reports its position but makes no progress.
            node.now += 2
        case "room":
            node.is_low_on_space = True
        case "gone":
            command = pb.SubscribeCommand(subscribe=pb.Subscribe(name="nightly", unsubscribe=True))
            node.propose(pb.Command(subscribe=command).SerializeToString())
            node.apply()
    with caplog.at_level(logging.WARNING):
        node.packer.resume_deferred_pack()
        node.finish()
    assert (revisions(node), node.engine.subscriptions.waiting_pack) == (1, None)
    missed = [each.missed_pack_tid for each in node.engine.subscriptions.by_name.values()]
    assert missed == ([] if case == "gone" else [node.engine.packed_tid])
    assert ["'nightly'" in each for each in caplog.messages] == [True] * len(missed)
    if missed:
        node.subscribe("nightly", node.engine.last_tid)
        assert not node.engine.subscriptions.by_name["nightly"].missed_pack_tid


def test_up_to_date_subscriber_counts_as_active(node: PackerNode) -> None:
    """The backup of an idle database keeps reporting the same tid. Commits and a pack follow later."""
    last = node.engine.last_tid
    node.subscribe("nightly", last)
    node.now += 5000
    node.subscribe("nightly", last)
    node.write({0: [1]})
    node.pack()
    node.finish()
    assert node.engine.packed_tid == last


def test_subscription_that_precedes_the_pack_in_the_log_is_honored(node: PackerNode) -> None:
    """The leader did not know about the subscription when it accepted the pack."""
    command = pb.SubscribeCommand(subscribe=pb.Subscribe(name="new", tid=bytes(8)), stamp=int(node.now * 1000))
    node.propose(pb.Command(subscribe=command).SerializeToString())
    node.pack()
    node.finish()
    assert (node.engine.packed_tid, revisions(node)) == (b"", 3)
    assert node.replies[0].pack.phase == "done"


def test_deferred_packs_are_merged(node: PackerNode) -> None:
    node.pack(ONE)
    node.finish()
    last = node.write({0: [1]})
    node.pack(TWO, collect=False)
    node.finish()
    waiting = node.engine.subscriptions.waiting_pack
    assert waiting is not None and (waiting.tid, waiting.collect) == (last, True)


def test_waiting_pack_does_not_make_a_later_pack_collect_garbage(node: PackerNode) -> None:
    node.engine.apply(Entry(node.term, node.last_index + 1, EntryKind.MEMBERSHIP, LEVEL))
    node.pack(ONE)
    node.finish()
    last = node.write({0: []})
    node.pack(TWO, collect=False)
    node.finish()
    node.subscribe("nightly", last)
    node.packer.resume_deferred_pack()
    node.finish()
    assert (node.engine.packed_tid, node.objects()) == (last, {0, 1})


def test_fenced_site_neither_resumes_nor_starts_a_pack(node: PackerNode) -> None:
    node.engine.apply(Entry(1, node.last_index + 1, EntryKind.MEMBERSHIP, LEVEL))
    node.pack()
    node.finish()
    node.subscribe("nightly", node.engine.last_tid)
    assert not send_fence(node.engine).rejection
    node.packer.resume_deferred_pack()
    assert node.log == []
    node.replies.clear()
    response = node.pack(TWO)
    node.finish()
    assert (response or node.replies[0]).failure.reason == pb.READ_ONLY
    assert revisions(node) == 2
