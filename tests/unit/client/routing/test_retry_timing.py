"""How long each step of a flow waits, and what the flow reports at its deadline."""

from __future__ import annotations

from unittest.mock import Mock

import pytest
from raftstorage.client.errors import (
    ClientDisconnected,
    CommitOutcomeUnknown,
    RequestRefused,
    StorageBusy,
    StorageFull,
)
from raftstorage.client.routing import leader, reads, retry
from raftstorage.client.routing.leader import leader_flow
from raftstorage.client.routing.payload import BodyWithBlobs, LargeBody, Parts
from raftstorage.client.routing.retry import Call, Response, Signal, Step, StreamLost
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.carried_blobs import CarriedBlob

from tests.support.flows import COMMIT, FINISH, LOAD, RECORD, FlowDriver, failure, retry_later

TID, VOTE = b"12345678", Call("vote", pb.Vote())
WITH_BLOB = BodyWithBlobs(b"body", (CarriedBlob(b"upload", b"data", 0),))


@pytest.fixture
def world():
    """A driver whose jitter is always at its maximum."""
    world = FlowDriver()
    world.context = world.with_random(Mock(random=lambda: 1.0))
    return world


@pytest.mark.parametrize(("timeout", "extra", "direct"), [(1, 0, 0.5), (1, 4, 2.5), (7, 0, 3), (60, 0, 3)])
def test_a_commit_waits_directly_for_half_of_its_time_and_then_polls_until_the_deadline(
    world, timeout, extra, direct
):
    world.start(
        leader_flow(world.context, COMMIT._replace(parts=Mock(extra_timeout=extra)), timeout, committing=True)
    )
    assert world.step[1:] == (direct, False)
    world.tell(Signal.TIMEOUT)
    while not world.step.withdraw:
        assert world.step == Step(None, min(1, 100 + timeout + extra - world.now)) and world.step.timeout
        world.tell(Signal.TIMEOUT)
    assert (world.now, world.retries) == (100 + timeout + extra, 0)
    with pytest.raises(CommitOutcomeUnknown):
        world.tell(Signal.TIMEOUT)


def test_pauses_double_until_the_topology_changes(world):
    send, pauses = world.start(world.lead()), []
    for signal in (Signal.TIMEOUT, Signal.TIMEOUT, Signal.TOPOLOGY_CHANGED, Signal.TIMEOUT):
        assert world.tell(Response("a", failure(pb.STOPPING), send.attempt)) is None
        pauses.append(world.step.timeout)
        send = world.tell(signal)
        assert send.address == "a"
    assert pauses == pytest.approx([0.02, 0.04, 0.08, 0.02]) and (world.retries, world.refusals) == (4, [])


@pytest.mark.parametrize(("is_connected", "next_address"), [(True, "b"), (False, "c")])
def test_a_follower_is_tried_again_only_if_just_its_direct_stream_was_lost(world, is_connected, next_address):
    world.table.replicas["a"].connected, world.table.replicas["c"].in_flight = False, 1
    assert world.start(world.lead()).address == "b"
    world.table.replicas["b"].connected = is_connected
    assert world.tell(StreamLost("b", 1)) is None
    world.table.replicas["b"].connected = True
    assert world.tell(Signal.TIMEOUT).address == next_address


def test_a_new_term_makes_all_nodes_candidates_again(world):
    world.start(world.lead())
    world.tell(Response("a", failure(pb.NOT_LEADER), 1))
    assert world.tell(Signal.TIMEOUT).address == "b"
    assert world.tell(Signal.TOPOLOGY_CHANGED) is None
    world.table.update_leader(pb.Leader(term=2, node_id=1, address="a"))
    assert world.tell(Signal.TOPOLOGY_CHANGED).address == "a"
    world.table.update_leader(pb.Leader(term=3, node_id=1, address="a"))
    assert world.tell(Signal.TOPOLOGY_CHANGED) is None, "the same leader may still respond"


@pytest.mark.parametrize("milliseconds", [0, 100])
def test_an_unknown_vote_is_resent_in_full_immediately_but_only_once(world, milliseconds):
    world.start(world.lead(FINISH, make_retry=lambda: COMMIT, start_at="a", committing=True))
    assert world.tell(Response("a", retry_later(pb.BUSY, milliseconds), 1)) is None
    assert world.step.timeout == pytest.approx(0.15 if milliseconds else 0.02)
    assert world.wake_until_sent().call is FINISH and world.refusals == [pb.BUSY]
    assert world.tell(Response("a", failure(pb.UNKNOWN_VOTE), 2))[:2] == ("a", COMMIT)
    world.tell(Response("a", refused := failure(pb.UNKNOWN_VOTE), 3))
    assert world.result is refused


@pytest.mark.parametrize("committing", [False, True])
def test_an_internal_error_is_retried_only_for_a_commit(world, committing):
    world.start(world.lead(**({"committing": True} if committing else {})))
    world.tell(Response("a", failure(pb.INTERNAL), 1))
    assert (world.result is None) is committing


def test_a_commit_that_expires_between_its_uploads_has_changed_nothing(world):
    assert world.start(world.lead(retry.commit_call(b"id", WITH_BLOB), committing=True)).call.kind == "finish"
    assert world.tell(Response("a", failure(pb.UNKNOWN_VOTE), 1)).call.size == len(b"data")
    assert world.tell(Response("a", pb.Event(blob_stored={}), 1)) is None, "a late response starts no request"
    world.now = 105
    assert world.tell(Response("a", pb.Event(blob_stored={}), 2)) is None and world.step.withdraw
    with pytest.raises(ClientDisconnected, match=r"no leader answered a commit in time$"):
        world.tell(Signal.TIMEOUT)


@pytest.mark.parametrize(
    ("inputs", "seconds"),
    [
        ([Signal.TIMEOUT] * 5, leader.ABORT_TIMEOUT_SECONDS),
        ([Response("a", retry_later(pb.BUSY, 0), 9), StreamLost("a")], 0),
        ([Response("a", pb.Event(aborted={}), 0)], 0),
    ],
)
def test_an_expired_vote_is_aborted_once_and_with_a_limit(world, inputs, seconds):
    world.start(world.lead(VOTE))
    while not (send := world.tell(Signal.TIMEOUT)):
        pass
    assert send.call.kind == "abort"
    assert not any(map(world.tell, inputs[:-1]))
    with pytest.raises(ClientDisconnected, match=r"in time$"):
        world.tell(inputs[-1])
    assert world.now == 105 + seconds


@pytest.mark.parametrize(
    ("leader_id", "fields", "text"),
    [
        (1, {}, ""),
        (1, {"suspect": True}, ": the leader, node 1 at a, is unresponsive"),
        (1, {"connected": False}, ": the leader, node 1 at a, cannot be reached: no answer yet"),
        (1, {"connected": False, "last_error": "x", "relay_error": "y"}, "cannot be reached: x (nor through y)"),
        (0, {"last_error": "x"}, ": the reachable nodes know of no leader"),
        (0, {"suspect": True}, "no leader; a is unresponsive"),
        (0, {"connected": False}, "in time"),
        (0, {"connected": False, "last_error": "x"}, "in time; a cannot be reached: x"),
    ],
)
def test_a_timeout_says_what_is_known_about_the_leader(leader_id, fields, text):
    table = FlowDriver("a").table
    table.leader_id = leader_id
    for name, value in fields.items():
        setattr(table.replicas["a"], name, value)
    assert str(retry.leader_timeout_error(pb.Failure(), "vote", table)).endswith(text or "a commit in time")


@pytest.mark.parametrize(
    ("fields", "error", "text"),
    [
        ({"reason": pb.STORAGE_FULL}, StorageFull, "a blob was refused by a: why"),
        ({"reason": pb.TOO_LARGE, "over_quota": True}, StorageFull, "a blob was refused by a: why"),
        ({"reason": pb.READ_ONLY}, RequestRefused, "READ_ONLY: why"),
    ],
)
def test_a_timeout_reports_the_last_rejection_of_a_request_that_was_sent(world, fields, error, text):
    attempts = retry.Attempts({1: pb.Failure(reason=pb.BUSY), 2: pb.Failure(message="why", **fields), 3: None})
    found = attempts.timeout_error(3, "blob_chunk", world.table)
    assert (type(found), str(found)) == (error, text)
    assert [attempts.may_have_succeeded(latest) for latest in (3, 4)] == [False, True]


def test_a_read_timeout_names_the_replicas_that_lag(world):
    world.table.replicas["a"].applied_tid, world.table.replicas["c"].suspect = TID, True
    text = f"no replica answered size in time; b has not applied transaction {TID.hex()} yet; c is unresponsive"
    assert str(retry.read_timeout_error("size", world.table, TID)) == text


@pytest.mark.parametrize(
    ("body", "size", "parts"),
    [(b"body", 4, 0), (WITH_BLOB, 8, 0), (LargeBody(b"body", Parts((), (1, 2)), 9), 9, 2)],
)
def test_a_call_has_the_size_of_all_that_it_carries_and_no_options_by_default(body, size, parts):
    for made in (retry.vote_call(b"id", body), retry.commit_call(b"id", body)):
        plain = type(made.message)(transaction_id=b"id", transaction=b"body", parts=parts)
        assert (made.size, len(made.parts), retry.without_blobs(made).message) == (size, parts, plain)


@pytest.mark.parametrize(
    ("kind", "message", "size"),
    [
        ("read_transactions", pb.ReadTransactions(max_bytes=1 << 22), 1 << 22),
        ("load_many", pb.LoadMany(oids=[TID] * 3, follow=2), 5 * reads.TYPICAL_OBJECT_BYTES),
        ("load_many", pb.LoadMany(follow=10**6), reads.MAX_RESPONSE_BYTES),
        ("history", pb.History(size=3), 3 * reads.TYPICAL_ENTRY_BYTES),
        ("history", pb.History(size=10**6), reads.MAX_RESPONSE_BYTES),
        ("transaction_log", pb.TransactionLog(count=3), 3 * reads.TYPICAL_ENTRY_BYTES),
        ("transaction_log", pb.TransactionLog(count=10**6), reads.MAX_RESPONSE_BYTES),
        ("load_serial", pb.LoadSerial(piece=1), reads.MAX_RESPONSE_BYTES),
        ("load_serial", pb.LoadSerial(), 0),
        ("load_before", pb.LoadBefore(), 0),
    ],
)
def test_a_read_is_hedged_later_if_its_response_may_be_large(world, kind, message, size):
    send = world.start(world.read(call=Call(kind, message)))
    assert world.step[1:] == (world.table.hedge_delay(world.table.replicas[send.address], size), False)


@pytest.mark.parametrize("knows_changes", [False, True])
def test_only_a_lagging_replica_is_asked_for_less_and_without_siblings(world, knows_changes):
    request, world.table.replicas["c"].applied_tid = pb.LoadBefore(at_least=TID, siblings=[TID]), TID
    flow = reads.load_flow(world.context, request, 5, (lambda oid, tid: b"earlier") if knows_changes else None)
    assert world.start(flow) == ("c", Call("load_before", request), 0)
    lagging = world.tell(StreamLost("c")).call.message
    assert lagging == (pb.LoadBefore(at_least=b"earlier") if knows_changes else request) and world.retries == 1


def test_a_read_waits_for_silent_replicas_and_repeats_only_failed_requests(world):
    failed = world.start(world.read()).address
    assert world.tell(Signal.TOPOLOGY_CHANGED) is None, "a change of the topology is no reason to hedge"
    assert world.tell(Response(failed, failure(pb.LAGGING))) and world.tell(Signal.TIMEOUT)
    assert world.tell(Signal.TIMEOUT) is None and world.step.timeout == reads.MAX_WAIT_SECONDS
    assert world.tell(Signal.TIMEOUT).address == failed
    with pytest.raises(ClientDisconnected, match="no replica answered"):
        for _ in range(10):
            assert world.tell(Signal.TIMEOUT) is None
    assert (world.now, world.refusals) == (pytest.approx(105), [])


@pytest.mark.parametrize(("busy", "pause", "retried"), [("abc", 0.3, "a"), ("ab", 0.02, "c"), ("", 0.02, "abc")])
def test_a_round_of_reads_pauses_until_a_replica_may_be_retried(world, busy, pause, retried):
    send = world.start(world.read(call=LOAD))
    while send:
        reason = pb.BUSY if send.address in busy else pb.LAGGING
        send = world.tell(Response(send.address, retry_later(reason, 200 if send.address == "a" else 900)))
    assert world.step.timeout == pytest.approx(pause) and world.refusals == [pb.BUSY] * len(busy)
    send = world.wake_until_sent()
    assert send.address in retried
    world.tell(Response(send.address, RECORD))
    assert world.result is RECORD


def test_a_late_rejection_during_a_pause_proves_that_its_attempt_has_failed(world):
    world.start(world.lead(committing=True))
    world.table.update_leader(pb.Leader(term=2, node_id=2, address="b"))
    assert world.tell(Signal.TOPOLOGY_CHANGED).address == "b"
    world.tell(Response("b", retry_later(pb.STORAGE_FULL, 9000), 2))
    assert world.tell(Response("a", failure(pb.NOT_LEADER), 1)) is None and world.step.timeout == 5
    world.tell(Signal.TIMEOUT)
    with pytest.raises(StorageFull):
        world.tell(Signal.TIMEOUT)


@pytest.mark.parametrize(("reported_id", "seconds"), [(b"ours", 25.5), (b"other", 5)])
def test_a_commit_times_out_only_after_its_progress_has_ended(world, reported_id, seconds):
    begun = world.now
    world.start(world.lead(Call("commit", pb.Commit(transaction_id=b"ours")), committing=True))
    with pytest.raises(CommitOutcomeUnknown):
        while True:
            if world.now < begun + 20:
                world.table.leader().advancing_ids = {reported_id}
            world.tell(Signal.TIMEOUT)
    assert world.now - begun == seconds


@pytest.mark.parametrize(
    ("kind", "refusal", "error", "attempts"),
    [
        ("vote", retry_later(pb.STORAGE_FULL, 100), StorageFull, 2),
        ("vote", retry_later(pb.BUSY, 100), StorageBusy, 2),
        ("vote", failure(pb.NOT_LEADER), ClientDisconnected, 5),
        ("vote", None, ClientDisconnected, 5),
        ("commit", retry_later(pb.STORAGE_FULL, 100), StorageFull, 2),
        ("commit", failure(pb.INTERNAL), CommitOutcomeUnknown, 2),
        ("commit", failure(pb.STOPPING), CommitOutcomeUnknown, 5),
        ("commit", failure(pb.LEADERSHIP_LOST), CommitOutcomeUnknown, 5),
        ("commit", None, CommitOutcomeUnknown, 5),
    ],
)
def test_progress_survives_a_few_interruptions_but_no_refusal(world, kind, refusal, error, attempts):
    """Every attempt makes progress for three seconds, and then fails. The timeout is five seconds."""
    begun, starts = world.now, []
    message = (pb.Vote if kind == "vote" else pb.Commit)(transaction_id=b"ours")
    world.start(world.lead(Call(kind, message), committing=kind == "commit"))
    with pytest.raises(error):
        while world.now < begun + 60:
            if (send := world.step.send) is None or send.call.kind == "abort":
                world.tell(Signal.TIMEOUT)
                continue
            starts.append(world.now)
            while world.now < starts[-1] + 3:
                world.table.replicas[send.address].advancing_ids = {b"ours"}
                world.tell(Signal.TIMEOUT)
            if refusal is None:
                world.tell(StreamLost(send.address, send.attempt))
            else:
                world.tell(Response(send.address, refusal, send.attempt))
    assert len(starts) == attempts


def test_a_slow_commit_follows_a_new_leader_after_its_first_deadline(world):
    begun = world.now
    world.start(world.lead(Call("commit", pb.Commit(transaction_id=b"ours")), committing=True))
    while world.now < begun + 20:
        world.table.leader().sending_ids = {b"ours"}
        world.tell(Signal.TIMEOUT)
    world.table.update_leader(pb.Leader(term=2, node_id=2, address="b"))
    assert world.tell(Signal.TOPOLOGY_CHANGED).address == "b"


def test_a_notice_for_an_earlier_attempt_does_not_prolong_the_next(world):
    begun = world.now
    send = world.start(world.lead(Call("commit", pb.Commit(transaction_id=b"ours")), committing=True))
    world.table.leader().advancing_ids = {b"ours"}
    world.tell(Response(send.address, retry_later(pb.BUSY, 2000), send.attempt))
    with pytest.raises(CommitOutcomeUnknown):
        while True:
            world.tell(Signal.TIMEOUT)
    assert world.now - begun == pytest.approx(5)


def test_the_progress_of_a_refused_attempt_does_not_prolong_the_next(world):
    begun = world.now
    send = world.start(world.lead(Call("commit", pb.Commit(transaction_id=b"ours")), committing=True))
    while world.now < begun + 3:
        world.table.leader().advancing_ids = {b"ours"}
        world.tell(Signal.TIMEOUT)
    world.tell(Response(send.address, retry_later(pb.BUSY, 100), send.attempt))
    with pytest.raises(CommitOutcomeUnknown):
        while True:
            world.tell(Signal.TIMEOUT)
    assert world.now - begun == pytest.approx(5)


@pytest.mark.parametrize("later_answer", [None, failure(pb.NOT_LEADER)], ids=["in flight", "handover"])
def test_the_error_names_the_refusal_although_a_later_attempt_has_ended_otherwise(world, later_answer):
    send = world.start(world.lead(Call("vote", pb.Vote(transaction_id=b"ours"))))
    refusal = retry_later(pb.STORAGE_FULL, 100)
    refusal.failure.message = "the disk is nearly full"
    world.tell(Response(send.address, refusal, send.attempt))
    with pytest.raises(StorageFull, match=r"the disk is nearly full\. No leader answered a later attempt in time"):
        while True:
            if (send := world.step.send) is not None and later_answer is not None:
                world.tell(Response(send.address, later_answer, send.attempt))
            else:
                world.tell(Signal.TIMEOUT)
