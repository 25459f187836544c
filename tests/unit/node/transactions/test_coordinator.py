from __future__ import annotations

import random
import time

import pytest
from persistent.timestamp import TimeStamp
from raftstorage.client.routing.deadline import Deadline
from raftstorage.node.engine.types import Z64
from raftstorage.node.transactions import errors
from raftstorage.node.transactions.pending import CoordinatorLimits, LockRequest, PendingTransaction
from raftstorage.node.transactions.reservations import ReservationPolicy
from raftstorage.proto import LAST_TICKET
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.tids import MAX_CLIENT_TID, timestamp_tid

from tests.support.engine_commands import feed, in_fragments
from tests.unit.node.transactions.harness import NOW, A, B, C, CoordinatorNode, change, oid


@pytest.fixture
def node() -> CoordinatorNode:
    return CoordinatorNode()


def test_timestamps_match_the_persistent_package() -> None:
    rng = random.Random(7)
    for _ in range(500):
        now = rng.uniform(0, 4e9)
        parts = time.gmtime(now)
        assert timestamp_tid(now) == TimeStamp(*parts[:5], now % 60).raw()


@pytest.mark.parametrize("wall", [-1e12, -1.0, 4e10, 1e18])
def test_a_wrong_clock_does_not_exhaust_the_tids(node: CoordinatorNode, wall: float) -> None:
    node.wall = wall
    first = node.commit(A, change(1))
    node.apply()
    node.wall = NOW
    second = node.commit(B, change(2))
    node.apply()
    assert first[0].committed.tid < second[0].committed.tid
    assert first[0].committed.tid <= MAX_CLIENT_TID


def test_an_operator_disconnect_aborts_votes_but_not_proposals(node: CoordinatorNode) -> None:
    owner = object()
    node.vote(A, change(1), owner=owner)
    node.vote(B, change(2), owner=owner)
    proposed = node.finish(B)
    waits = node.vote(C, change(1))
    assert [list(oids) for oids in node.coordinator.blocking_votes().values()] == [[oid(1)]]
    assert node.coordinator.abort_votes_of(owner, NOW) == 1
    assert waits[0].HasField("vote")
    assert node.finish(A)[0].failure.reason == pb.CONFLICT
    node.apply()
    assert proposed[0].HasField("committed")
    node.coordinator.abort(C, NOW)
    # The Finish may have been lost, so the client resends everything. Another leader may already have committed
    # it.
    again = node.commit(A, change(1))
    node.apply()
    assert again[0].HasField("committed")


def test_a_wall_clock_jump_expires_no_lease(node: CoordinatorNode) -> None:
    node.vote(A, change(1))
    node.wall += 1e6
    node.coordinator.tick(NOW + 1)
    responses = node.finish(A, now=NOW + 1)
    node.apply()
    assert responses[0].HasField("committed")


def test_vote_and_finish_commit(node: CoordinatorNode) -> None:
    (response,) = node.vote(A, change(1))
    assert response.WhichOneof("kind") == "vote" and not response.vote.conflicts
    responses = node.finish(A)
    joined = node.finish(A)
    assert responses == []
    node.apply()
    assert responses[0].committed.tid == node.engine.last_tid == timestamp_tid(NOW)
    assert joined[0].committed.tid == node.engine.last_tid
    assert node.engine.reader.load_serial(oid(1), node.engine.last_tid) == b"data 1"
    assert node.commit(A, change(1))[0].committed.tid == node.engine.last_tid


def test_tids_increase_when_the_clock_goes_back(node: CoordinatorNode) -> None:
    first = node.commit(A, change(1))
    node.wall -= 1000
    second = node.commit(B, change(2))
    node.apply()
    assert int.from_bytes(second[0].committed.tid, "big") == int.from_bytes(first[0].committed.tid, "big") + 1


def test_a_conflict_includes_the_committed_record(node: CoordinatorNode) -> None:
    node.commit(A, change(1))
    node.apply()
    (conflict,) = node.vote(B, change(1))[0].vote.conflicts
    assert (conflict.reason, conflict.oid, conflict.data) == (pb.CONFLICT, oid(1), b"data 1")
    assert conflict.serial == node.engine.last_tid and conflict.expected_serial == Z64
    assert node.commit(B, change(2, checks=(1,)))[0].failure.reason == pb.READ_CONFLICT
    assert node.vote(B, change(2))[0].WhichOneof("kind") == "vote"  # no lock is left


def test_the_records_attached_to_conflicts_are_limited_in_size(
    node: CoordinatorNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    """However many large records conflict, the vote gets one response, and the largest record is never read."""
    monkeypatch.setattr(errors, "MAX_CONFLICT_BYTES", 1000)
    large = pb.Transaction(records=[pb.NewRecord(oid=oid(n), data=b"x" * (400 + n)) for n in range(1, 6)])
    large.records.insert(0, pb.NewRecord(oid=oid(9), data=b"x" * 1001))
    node.commit(A, large)
    node.apply()
    read: list[bytes] = []
    load = node.engine.reader.load_serial

    def loaded(requested: bytes, serial: bytes) -> bytes:
        read.append(requested)
        return load(requested, serial)

    monkeypatch.setattr(node.engine.reader, "load_serial", loaded)
    response = node.vote(B, change(9, 1, 2, 3, 4, 5))[0].vote
    assert [(each.oid, len(each.data)) for each in response.conflicts] == [
        (oid(9), 0),
        (oid(1), 401),
        (oid(2), 402),
    ]
    assert read == [oid(1), oid(2)]
    rest = change(3, 4, 5, checks=(1,))
    assert [each.oid for each in node.vote(B, rest)[0].vote.conflicts] == [oid(3), oid(4), oid(1)]
    refused = node.commit(B, change(9))[0].failure
    assert (refused.reason, refused.oid, refused.data) == (pb.CONFLICT, oid(9), b"")
    monkeypatch.setattr(errors, "MAX_CONFLICTS", 2)
    assert [each.oid for each in node.vote(B, change(9, 1, 2))[0].vote.conflicts] == [oid(9), oid(1)]


def test_a_vote_waits_for_anothers_oids_and_then_conflicts(node: CoordinatorNode) -> None:
    node.vote(A, change(1, 2))
    second = node.vote(B, change(2, 3))
    assert second == []
    first = node.finish(A)
    assert second == []
    node.apply()
    assert second[0].vote.conflicts[0].oid == oid(2)
    assert first[0].committed.had_waiters


def test_a_waiting_vote_gets_what_an_abort_releases(node: CoordinatorNode) -> None:
    node.vote(A, change(1))
    second = node.vote(B, change(1))
    node.coordinator.abort(A, NOW)
    assert second[0].WhichOneof("kind") == "vote" and not second[0].vote.conflicts
    assert node.finish(A)[0].failure.reason == pb.UNKNOWN_VOTE


def test_read_locks_are_shared_and_do_not_overtake_a_waiting_writer(node: CoordinatorNode) -> None:
    assert node.vote(A, change(1, checks=(9,)))
    assert node.vote(B, change(2, checks=(9,)))
    writer = node.vote(b"C" * 16, change(9))
    reader = node.vote(b"D" * 16, change(3, checks=(9,)))
    assert writer == [] and reader == []
    node.coordinator.abort(A, NOW)
    assert writer == []
    node.coordinator.abort(B, NOW)
    assert len(writer) == 1 and reader == []
    node.coordinator.abort(b"C" * 16, NOW)
    assert len(reader) == 1


def test_dropping_a_waiting_writer_unblocks_the_readers_after_it(node: CoordinatorNode) -> None:
    node.vote(A, change(1, checks=(9,)))
    writer = node.vote(b"C" * 16, change(9))
    reader = node.vote(b"D" * 16, change(3, checks=(9,)))
    node.coordinator.abort(b"C" * 16, NOW)
    assert writer[0].failure.reason == pb.BUSY
    assert reader[0].WhichOneof("kind") == "vote"


def test_the_same_id_replaces_its_vote(node: CoordinatorNode) -> None:
    node.vote(A, change(1))
    node.vote(A, change(2))
    assert node.vote(B, change(1))
    assert node.vote(b"C" * 16, change(2)) == []


def test_a_lease_expires(node: CoordinatorNode) -> None:
    node.vote(A, change(1))
    waiting = node.vote(B, change(1), now=NOW + 10)
    node.coordinator.tick(NOW + 29)
    assert waiting == []
    node.coordinator.tick(NOW + 30)
    assert not waiting[0].vote.conflicts
    assert node.finish(A, NOW + 31)[0].failure.reason == pb.LEASE_EXPIRED


def test_an_expired_vote_can_be_committed_if_nothing_conflicts(node: CoordinatorNode) -> None:
    node.vote(A, change(1))
    node.coordinator.tick(NOW + 30)
    assert node.finish(A, NOW + 31)[0].failure.reason == pb.LEASE_EXPIRED
    responses = node.commit(A, change(1), NOW + 31)
    node.apply(now=NOW + 31)
    assert responses[0].committed.tid == node.engine.reader.transaction_tid(A)
    node.vote(B, change(2), NOW + 31)
    node.coordinator.tick(NOW + 61)
    node.commit(b"C" * 16, change(2), NOW + 62)
    node.apply(now=NOW + 62)
    assert node.finish(B, NOW + 62)[0].failure.reason == pb.LEASE_EXPIRED
    assert node.commit(B, change(2), NOW + 62)[0].failure.reason == pb.CONFLICT


def test_lease_expiry_does_not_affect_a_proposed_transaction(node: CoordinatorNode) -> None:
    node.vote(A, change(1))
    responses = node.finish(A)
    waiting = node.vote(B, change(1))
    node.coordinator.tick(NOW + 1000)
    assert waiting == []
    node.apply()
    assert responses[0].committed.tid and waiting[0].vote.conflicts


def test_too_many_waiters_get_busy() -> None:
    node = CoordinatorNode(CoordinatorLimits(max_waiting=1))
    node.vote(A, change(1))
    assert node.vote(B, change(1)) == []
    assert node.vote(b"C" * 16, change(1))[0].failure.reason == pb.BUSY


def test_lost_leadership_fails_all_pending_requests(node: CoordinatorNode) -> None:
    in_flight = node.commit(A, change(1))
    waiting = node.commit(B, change(1))
    node.vote(b"C" * 16, change(5))
    oids = node.oids(1)
    node.coordinator.on_leadership_lost()
    assert in_flight[0].failure.reason == pb.LEADERSHIP_LOST
    assert waiting[0].failure.reason == pb.NOT_LEADER
    assert oids[0].failure.reason == pb.NOT_LEADER
    assert node.finish(b"C" * 16)[0].failure.reason == pb.UNKNOWN_VOTE
    node.apply()  # it was committed after all
    assert node.commit(A, change(1))[0].committed.tid == node.engine.last_tid


def test_an_entry_of_another_term_is_not_ours(node: CoordinatorNode) -> None:
    responses = node.commit(A, change(1))
    node.log.clear()
    node.term += 1
    node.append(b"")
    node.apply()
    assert responses[0].failure.reason == pb.LEADERSHIP_LOST


def test_a_node_that_cannot_propose_releases_the_commit(node: CoordinatorNode) -> None:
    node.leads = False
    assert node.commit(A, change(1))[0].failure.reason == pb.NOT_LEADER
    node.leads = True
    assert node.vote(B, change(1))


def test_restores_keep_their_tids_in_order(node: CoordinatorNode) -> None:
    first, second = (n.to_bytes(8, "big") for n in (1000, 2000))
    one, two = node.commit(A, change(1, tid=first)), node.commit(B, change(1, tid=second))
    assert node.vote(b"D" * 16, change(1, tid=second))[0].failure.reason == pb.STALE_TID
    late = node.commit(b"C" * 16, change(1, tid=second))
    assert not late, "the restore must wait, since the proposal in flight may never commit"
    node.apply()
    assert (one[0].committed.tid, two[0].committed.tid) == (first, second)
    assert late[0].failure.reason == pb.STALE_TID
    assert node.commit(b"C" * 16, change(1, tid=second))[0].failure.reason == pb.STALE_TID


def test_a_deposed_leader_does_not_refuse_what_its_successor_may_have_committed(node: CoordinatorNode) -> None:
    """Found by seed 169: the leader had not applied the commit's base revision, and reported a conflict."""
    node.commit(A, change(1))
    node.apply()
    successors = (int.from_bytes(node.engine.last_tid, "big") + 1).to_bytes(8, "big")
    responses = node.commit(B, change(1, base=successors))
    checked = node.commit(b"C" * 16, change(2, checks=(1,), base=Z64))
    assert checked[0].failure.reason == pb.READ_CONFLICT, (
        "a serial older than the applied state must conflict immediately"
    )
    assert not responses
    node.coordinator.on_leadership_lost()
    assert responses[0].failure.reason == pb.LEADERSHIP_LOST


def test_a_commit_based_on_a_future_revision_is_rejected_by_the_log(node: CoordinatorNode) -> None:
    node.commit(A, change(1))
    node.apply()
    responses = node.commit(B, change(1, base=b"\x7f" + bytes(7)))
    node.apply()
    assert responses[0].failure.reason == pb.CONFLICT


def test_oids_come_from_blocks_and_never_twice(node: CoordinatorNode) -> None:
    responses = [node.oids(count) for count in (100, 1, 4096, 10_000)]
    while node.log:
        node.apply()
    given: list[int] = []
    for (response,) in responses:
        first = int.from_bytes(response.oids.first, "big")
        given += range(first, first + response.oids.count)
    assert len(given) == 14197 == len(set(given)) and 0 not in given


def test_restored_oids_are_taken_out_of_the_block(node: CoordinatorNode) -> None:
    node.oids(1)
    node.apply()
    node.commit(A, change(3000, tid=oid(77)))
    node.apply()
    assert int.from_bytes(node.oids(1)[0].oids.first, "big") > 3000


def test_a_closed_session_releases_its_votes(node: CoordinatorNode) -> None:
    mine, other = object(), object()
    node.vote(A, change(1), owner=mine)
    waiting = node.vote(B, change(1), owner=other)
    node.coordinator.on_session_closed(mine, NOW)
    assert len(waiting) == 1


def test_an_inline_commit_waits_its_turn_and_wakes_its_waiters(node: CoordinatorNode) -> None:
    node.commit_inline = lambda data: feed(node.engine, data)[0]
    request = LockRequest(None, A, change(1).SerializeToString(), [oid(1)], ())
    earlier = node.commit(C, change(2))
    assert node.coordinator.try_lock(request)
    assert node.coordinator.commit_inline(request) is None
    node.apply()
    waiter = node.vote(B, change(1))
    outcome = node.coordinator.commit_inline(request)
    assert outcome.tid > earlier[0].committed.tid and not waiter
    assert node.coordinator.complete_inline_commit(request, outcome, NOW).committed.tid == outcome.tid
    assert [conflict.serial for conflict in waiter[0].vote.conflicts] == [outcome.tid]


def test_a_late_finish_fails_even_if_no_tick_has_expired_the_vote(node: CoordinatorNode) -> None:
    node.vote(A, change(1))
    waiter = node.vote(B, change(1))
    assert node.finish(A, NOW + 30.0) == [errors.lease_expired()]
    assert waiter == [errors.vote_accepted(lock_wait_seconds=30)] and not node.log


@pytest.mark.parametrize("reason", ["deposed", "overwritten", "exhausted"])
def test_no_oids_come_from_a_block_that_was_not_reserved(node: CoordinatorNode, reason: str) -> None:
    node.leads = reason != "deposed"
    if reason == "exhausted":
        node.engine.state.next_oid = node.engine.state.oid_limit - 1
    responses = node.oids(1)
    if reason == "overwritten":
        node.overwrite_log()
    node.apply()
    assert [event.HasField("failure") for event in responses] == [True]
    assert not node.coordinator.oids.can_allocate(1)


def test_oids_can_be_skipped_within_a_block_and_beyond_it(node: CoordinatorNode) -> None:
    responses = node.oids(1)
    for min_oid in (100, 0, 1_000_000, 50):
        node.coordinator.oids.allocate(2, responses.append, min_oid)
        node.apply()
    assert [event.oids.first for event in responses] == list(map(oid, (1, 100, 102, 1_000_000, 1_000_002)))


@pytest.mark.parametrize("is_applied", [False, True])
def test_a_vote_that_is_repeated_after_its_finish_is_not_a_new_transaction(
    node: CoordinatorNode, is_applied: bool
) -> None:
    node.vote(A, change(1))
    first = node.finish(A)
    if is_applied:
        node.apply()
    assert node.vote(A, change(1)) == [errors.vote_accepted()]
    second = node.finish(A)
    assert len(node.log) == (not is_applied)
    node.apply()
    assert [event.committed.tid for event in first + second] == [node.engine.last_tid] * 2
    assert node.coordinator.is_idle


@pytest.mark.parametrize("is_vote", [False, True])
def test_a_waiter_that_another_leader_has_committed_gets_its_outcome(node: CoordinatorNode, is_vote: bool) -> None:
    node.vote(A, change(1))
    waiter = (node.vote if is_vote else node.commit)(B, change(1))
    feed(node.engine, *in_fragments(B, 10, change(1)))
    node.coordinator.abort(A, NOW)
    assert waiter == [errors.vote_accepted() if is_vote else pb.Event(committed=pb.Committed(tid=oid(10)))]
    assert node.coordinator.is_idle and not node.log


@pytest.mark.parametrize("is_vote", [False, True])
def test_a_reservation_turns_back_only_the_writers_of_its_objects(is_vote: bool) -> None:
    node = CoordinatorNode(reservation_policy=ReservationPolicy(10.0))
    request = pb.Reserve(id=C, written=[oid(1)], hold_ms=2000, wait_ms=5000)
    node.coordinator.reservations.reserve("session", request, lambda event: None, NOW)
    responses: list[list[pb.Event]] = [[], []]
    for number, transaction_id, events in zip((1, 2), (A, B), responses, strict=True):
        body = change(number).SerializeToString()
        txn = PendingTransaction(None, transaction_id, change(number), body, events.append, is_vote)
        txn.ticket = LAST_TICKET
        node.coordinator.begin(txn, NOW)
    node.apply()
    assert [[event.failure.reason for event in each] for each in responses] == [[pb.RESERVED], [0]]


def test_the_latest_expired_votes_are_remembered() -> None:
    node = CoordinatorNode(CoordinatorLimits(max_expired=2))
    for number, transaction_id in enumerate((A, B, C)):
        node.vote(transaction_id, change(number))
    node.coordinator.tick(NOW + 30.0)
    assert node.finish(A)[0].failure.reason == pb.UNKNOWN_VOTE
    assert node.finish(B) == node.finish(C) == [errors.lease_expired()]


def test_an_exhausted_oid_space_is_not_reported_as_a_fault_of_the_node() -> None:
    """A client can cause it, by skipping to the end of its database's oids."""
    leader, responses = CoordinatorNode(), []
    leader.coordinator.oids.allocate(1, responses.append, leader.engine.state.oid_limit - 1)
    leader.apply()
    assert [(each.failure.reason, each.failure.message) for each in responses] == [
        (pb.INVALID, "cannot allocate oids: the oid space is exhausted")
    ]


def test_a_slow_vote_that_a_handover_holds_back_has_time_for_the_next_leader() -> None:
    deadline = Deadline(now=0, timeout=30)
    deadline.record_progress(now=100)
    (response,) = CoordinatorNode(is_handing_over=lambda: True).vote(A, change(1))
    deadline.record_rejection(response.failure)
    assert response.HasField("failure") and deadline.at > 100
