"""A node's responses to the offloader and to reads of offloaded blobs. The blob store and the driver are mocks."""

from dataclasses import replace
from unittest.mock import Mock

import pytest
from raftstorage.node.raft.types import Role
from raftstorage.node.service import offloading
from raftstorage.node.service.reads.blob_store_reader import ObjectUnavailable, Overloaded
from raftstorage.node.service.reads.scheduler import ReadScheduler
from raftstorage.proto import BASE_LEVEL
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.admin_pb2 import OffloadStatus
from raftstorage.proto.offloading import (
    EPOCH_LIMIT,
    MAX_MARKED_BLOBS,
    MAX_PAGE_KEYS,
    MAX_TEXT_CHARS,
    BlobKey,
    encode_token,
    epoch_key,
    owner_key,
)
from raftstorage.proto.stores.interface import Missing, Unavailable

from tests.support.engine_commands import feed, p64
from tests.unit.node.engine.blob_commands import commit, upload, with_blob
from tests.unit.node.engine.offload_commands import TOKEN, mark, offload_command
from tests.unit.node.service.harness import MockDriver

DATA = b"0123456789"
KEY = BlobKey("default", 1, p64(1), p64(10))


class Leader:
    """The handlers of a database that has offloaded one blob, at a time of 100 seconds."""

    def __init__(self):
        self.driver, self.store, self.full_peers = MockDriver(), Mock(location="the-bucket"), set()
        self.driver.held, self.engine, self.level, self.time = True, self.driver.engine, BASE_LEVEL, 100.0
        feed(self.engine, *upload(DATA), *commit(10, with_blob(1, DATA)), offload_command(begin="store"))
        feed(self.engine, mark(10, data=DATA))
        self.driver.read_level = lambda: self.level
        reads = ReadScheduler(self.engine, Mock())
        self.handlers = offloading.OffloadHandlers(
            self.driver,
            reads,
            self.store,
            lambda: self.time,
            Mock(is_low_on_space=bool, full_peers=self.full_peers),
        )

    def send(self, handler, request, is_scoped=False):
        """Return a list that receives the responses."""
        events = []
        responder = Mock(side_effect=lambda event, data=b"": events.append(data or event), call="check_blob_store")
        responder.reject = lambda failure: events.append(pb.Event(failure=failure))
        responder.respond_not_leader = lambda: responder.reject(pb.Failure(reason=pb.NOT_LEADER))
        responder.session = Mock(allowed={responder.call}, schedule_blob_read=lambda read: read())
        responder.session.caller.is_scoped = is_scoped
        getattr(self.handlers, handler)(request, responder)
        return events

    def ask(self, **fields):
        return self.send("handle", pb.Tier(**fields))


@pytest.fixture
def leader():
    return Leader()


def marking(count=0, oid=bytes(8), serial=bytes(8), cursor=bytes(8)):
    return {"mark": {"blobs": [{"oid": oid, "serial": serial}] * count, "cursor": cursor}}


@pytest.mark.parametrize(
    ("valid", "invalid"),
    [
        ({"find_unused": {"keys": [""] * MAX_PAGE_KEYS}}, {"find_unused": {"keys": [""] * (MAX_PAGE_KEYS + 1)}}),
        ({"list": {"after": str(KEY)}}, {"list": {"after": "other"}}),
        ({"begin": "x" * MAX_TEXT_CHARS}, {"begin": "x" * (MAX_TEXT_CHARS + 1)}),
        ({"report": {"problem": "x" * MAX_TEXT_CHARS}}, {"report": {"problem": "x" * (MAX_TEXT_CHARS + 1)}}),
        ({"begin": "x", "epoch": EPOCH_LIMIT - 1}, {"begin": "x", "epoch": EPOCH_LIMIT}),
        ({"confirm": True, "epoch": 0}, {"begin": "x", "epoch": 0}),
        ({"report": {"halted": True}, "token": b""}, {"report": {}, "token": b"short"}),
        (marking(MAX_MARKED_BLOBS), marking(MAX_MARKED_BLOBS + 1)),
        ({}, marking(cursor=b"short")),
        ({"list": {}}, marking(1, oid=b"short")),
        (marking(), marking(1, serial=b"short")),
    ],
)
def test_the_limits_of_a_request(valid, invalid):
    assert offloading.check_offload_request(pb.Tier(**{"epoch": 1, "token": TOKEN} | valid)) is None
    assert offloading.check_offload_request(pb.Tier(**{"epoch": 1, "token": TOKEN} | invalid)).reason == pb.INVALID


def test_an_epoch_must_fit_into_the_name_of_its_object():
    assert offloading.check_blob_store(pb.CheckBlobStore(epoch=EPOCH_LIMIT - 1)) is None
    assert offloading.check_blob_store(pb.CheckBlobStore(epoch=EPOCH_LIMIT)).reason == pb.INVALID


@pytest.mark.parametrize("is_packing", [False, True])
def test_only_objects_that_an_offloader_wrote_and_no_database_needs_are_unused(leader, is_packing):
    if is_packing:
        feed(leader.engine, pb.Command(pack=pb.PackCommand(pack_id=b"P" * 16, tid=p64(10))).SerializeToString())
    unused = [str(KEY._replace(epoch=2)), str(KEY._replace(oid=p64(2))), str(KEY._replace(folder="a" * 32))]
    (event,) = leader.ask(find_unused={"keys": ["blobs/notes", str(KEY), *unused]})
    assert (event.offload.unused, event.offload.is_packing) == (unused, is_packing)


def test_queries_describe_the_timeline_and_the_offloaded_blobs(leader):
    leader.driver.committed_membership = replace(
        leader.driver.membership, timeline_id="new", past_timeline_ids=("old",)
    )
    reply = leader.ask()[0].offload
    assert (reply.timeline_id, reply.past_timeline_ids, reply.clock, reply.low_disk_space) == (
        "new",
        ["old"],
        100_000,
        False,
    )
    assert [(each.name, each.folder, each.blobs, each.bytes) for each in reply.databases] == [
        ("", "default", 1, 10)
    ]
    for folder, after, count in (("default", "", 1), ("default", str(KEY), 0), ("a" * 32, "", 0)):
        assert len(leader.ask(list={"folder": folder, "after": after})[0].offload.blobs) == count


def test_the_status_has_the_times_of_the_offloaders_reports(leader):
    for leader.time, report in (
        (1, {"has_finished_sweep": True}),
        (2, {"has_finished_pass": True}),
        (3, {"problem": "slow"}),
    ):
        leader.ask(epoch=1, token=TOKEN, report=report)
        leader.driver.apply()
    assert offloading.offload_status(leader.driver.databases, Mock(location="")) == OffloadStatus(
        blobs=1, bytes=10, epoch=1, last_sweep_at=1, last_pass_at=2, reported_at=3, problem="slow"
    )
    unused = MockDriver().databases
    assert offloading.offload_status(unused, Mock(location="")) is None
    assert offloading.offload_status(unused, leader.store) == OffloadStatus(location="the-bucket")
    assert [offloading.has_offloaded_blobs(each) for each in (unused, leader.driver.databases)] == [False, True]


@pytest.mark.parametrize(
    ("fate", "reason"),
    [
        ("applied", None),
        ("fenced", None),  # the offloader sees the current epoch in the response
        ("rejected", pb.INVALID),
        ("replaced", pb.LEADERSHIP_LOST),
        ("deposed", pb.LEADERSHIP_LOST),
        ("follower", pb.NOT_LEADER),
    ],
)
def test_a_mark_gets_one_response_once_its_fate_is_known(leader, fate, reason):
    leader.driver.propose(offload_command(confirm=True))  # an entry that nobody waits for
    leader.driver.role = Role.FOLLOWER if fate == "follower" else Role.LEADER
    fields = {"folder": "other" if fate == "rejected" else "default", "cursor": p64(10)}
    events = leader.ask(epoch=1 + (fate == "fenced"), token=TOKEN, mark=fields)
    assert len(events) == (fate == "follower")
    if fate == "replaced":
        leader.driver.overwrite_log()
    if fate == "deposed":
        leader.driver.become(Role.FOLLOWER, 2)
        assert events
    leader.driver.apply()
    (event,) = events
    assert event.offload.state.epoch == 1 if reason is None else event.failure.reason == reason


def test_pending_proposals_are_limited(leader):
    for _ in range(2):
        assert not any(leader.ask(confirm=True) for _ in range(offloading.MAX_PROPOSALS))
        assert leader.ask(confirm=True)[0].failure.reason == pb.BUSY
        leader.driver.apply()


@pytest.mark.parametrize(
    ("result", "reason", "retry_after_ms"),
    [
        (b"789", None, 0),
        (b"78", pb.INTERNAL, 0),
        (Missing("the-bucket"), pb.INTERNAL, 0),
        (Overloaded("the-bucket"), pb.BUSY, offloading.RETRY_AFTER_MS),
        (ObjectUnavailable("the-bucket"), pb.BUSY, offloading.OUTAGE_RETRY_AFTER_MS),
        (Unavailable("the-bucket"), pb.BUSY, offloading.OUTAGE_RETRY_AFTER_MS),
    ],
)
@pytest.mark.parametrize("is_scoped", [False, True])
def test_a_read_gets_all_its_bytes_or_a_failure(leader, result, reason, retry_after_ms, is_scoped):
    events = leader.send("load_blob", pb.LoadBlob(oid=KEY.oid, serial=KEY.serial, offset=7), is_scoped)
    *arguments, _session, done = leader.store.read.call_args.args
    assert arguments == [str(KEY), 7, 3]
    done(result)
    (event,) = events
    if reason is None:
        assert event == result
    else:
        assert (event.failure.reason, event.failure.retry_after_ms) == (reason, retry_after_ms)
        assert ("the-bucket" in event.failure.message) != is_scoped


@pytest.mark.parametrize(
    ("epoch", "result", "message"),
    [
        (1, encode_token(TOKEN), ""),
        (1, encode_token(b"O" * 16), "not the offloader's store"),
        (1, Missing(), "not the offloader's store"),
        (1, Unavailable("down"), "down"),
        (0, b"{", ""),
        (0, Unavailable("down"), "down"),
    ],
)
def test_only_the_epochs_token_proves_that_a_node_reads_the_offloaders_store(leader, epoch, result, message):
    events = leader.send("check_blob_store", pb.CheckBlobStore(epoch=epoch, token=TOKEN))
    call = leader.store.read.call_args
    assert call.args[:2] == (epoch_key(1) if epoch else owner_key(1), 0) and not call.kwargs.get("may_be_empty")
    call.args[-1](result)
    (event,) = events
    assert event.HasField("offload") == (not message) and message in event.failure.message


@pytest.mark.parametrize("end", ["space is freed", "pacing times out", "offloader is silent"])
def test_uploads_wait_for_a_full_follower_only_while_that_can_help(leader, monkeypatch, end):
    monkeypatch.setattr(offloading, "now", clock := Mock(return_value=50.0))
    responder = Mock()
    leader.full_peers.add(2)
    assert leader.handlers.reject_chunk(responder)
    failure = responder.reject.call_args.args[0]
    assert (failure.reason, failure.retry_after_ms) == (pb.STORAGE_FULL, offloading.RETRY_AFTER_MS)
    if end == "offloader is silent":
        leader.time += offloading.OFFLOADER_SILENCE_SECONDS
    else:
        clock.return_value += offloading.MAX_PACING_SECONDS
    if end == "space is freed":
        leader.full_peers.clear()
    assert not leader.handlers.reject_chunk(responder)
    leader.full_peers.add(2)
    assert bool(leader.handlers.reject_chunk(responder)) == (end == "space is freed")


def test_only_an_operator_can_have_a_node_read_the_store(leader, monkeypatch):
    monkeypatch.setattr(offloading, "deny_request", lambda session, call: "denied")
    leader.handlers.check_blob_store(pb.CheckBlobStore(), responder := Mock(session=Mock(allowed=())))
    responder.reject.assert_called_once_with("denied")
    assert not leader.store.read.called
