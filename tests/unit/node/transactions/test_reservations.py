"""The leader's queue of reservations: order, time limits, budget and roles."""

from __future__ import annotations

import gc
import random
import tracemalloc
from itertools import count

import pytest
from raftstorage.node.replica.admission import Amount
from raftstorage.node.replica.budgets import Budget
from raftstorage.node.service.writes.reservations import check_reserve
from raftstorage.node.transactions import reservations
from raftstorage.node.transactions.locks import LockTable
from raftstorage.node.transactions.pending import LockRequest
from raftstorage.node.transactions.reservations import OID_OVERHEAD_BYTES, ReservationPolicy, ReservationQueue
from raftstorage.proto import LAST_TICKET, MAX_RESERVED_OIDS
from raftstorage.proto import storage_pb2 as pb

from tests.support.memory import measure_in_new_process
from tests.unit.node.service.harness import run, world


def oids(letters):
    return [letter.encode() * 8 for letter in letters]


def vote(written, checked=""):
    return LockRequest("voter", b"vote", b"", oids(written), oids(checked))


class Claim:
    """A Reserve request, and the responses to it."""

    def __init__(self, owner, request):
        self.owner, self.request, self.events = owner, request, []

    @property
    def ticket(self):
        return self.events[0].reserved.ticket

    @property
    def state(self):
        if not self.events:
            return "waiting"
        (event,) = self.events
        if event.HasField("failure"):
            return pb.Reason.Name(event.failure.reason)
        return "granted" if event.reserved.last_tid else "queued"


class ClockedQueue:
    """A real queue with a manual clock. It needs no log. Each letter stands for an object."""

    def __init__(self, max_hold_seconds=10.0, budget=None):
        self.now, self.wall_clock, self.last_tid = 0.0, 1000.0, b"first"
        self.locks, self.budget, self.waits = LockTable(), budget or Budget(), []
        self.policy = ReservationPolicy(max_hold_seconds, observe_wait=self.waits.append)
        self.queue = ReservationQueue(
            self.locks, lambda: self.last_tid, lambda: self.wall_clock, self.policy, self.budget
        )
        self._ids = count()

    def reserve(self, written, checked="", owner="session", **fields):
        fields = {"id": next(self._ids).to_bytes(16), "hold_ms": 2000, "wait_ms": 5000} | fields
        claim = Claim(owner, pb.Reserve(written=oids(written), checked=oids(checked), **fields))
        self.queue.reserve(owner, claim.request, claim.events.append, self.now)
        return claim

    def release(self, claim):
        self.queue.release(claim.request.id, self.now)

    def advance(self, seconds):
        self.now += seconds
        self.queue.tick(self.now)

    def blocks(self, written, checked="", ticket=LAST_TICKET):
        return self.queue.blocks(vote(written, checked), ticket)


@pytest.fixture
def leader():
    return ClockedQueue()


def states(*claims):
    return " ".join(each.state for each in claims)


def test_a_reservation_does_not_overtake_a_waiting_one_even_if_the_clock_goes_back(leader):
    first, second = leader.reserve("a"), leader.reserve("ab")
    leader.wall_clock -= 500
    third, unrelated = leader.reserve("b"), leader.reserve("c")
    assert states(first, second, third, unrelated) == "granted waiting waiting granted"
    assert not leader.blocks("b")
    leader.release(first)
    assert states(second, third) == "granted waiting"


def test_checked_objects_are_shared(leader):
    assert (
        states(leader.reserve("", "a"), leader.reserve("", "a"), leader.reserve("a")) == "granted granted waiting"
    )
    assert (leader.blocks("", "a"), leader.blocks("a")) == (False, True)


def test_only_later_tickets_wait_for_a_holder(leader):
    ticket = leader.reserve("a").ticket
    assert [each for each in (0, ticket - 1, ticket, ticket + 1) if leader.blocks("a", ticket=each)] == [
        ticket + 1
    ]
    assert states(leader.reserve("a", ticket=ticket), leader.reserve("a", ticket=ticket - 1)) == "granted granted"


def test_the_grant_waits_for_a_vote_and_includes_its_commit(leader):
    leader.locks.acquire(voted := vote("a"))
    claim = leader.reserve("b", "a")
    assert (claim.state, leader.blocks("a")) == ("waiting", True)
    leader.last_tid = b"second"
    leader.locks.release(voted)
    leader.queue.grant_ready(leader.now)
    assert claim.events[0].reserved.last_tid == b"second"


def test_waiting_votes_delay_later_reservations_but_no_other_vote(leader):
    holder = leader.reserve("a")
    later = leader.reserve("a", for_vote=True), leader.reserve("a", for_vote=True), leader.reserve("a")
    assert states(*later) == "waiting waiting waiting"
    leader.release(holder)
    assert (states(*later), leader.blocks("a")) == ("granted granted waiting", False)


def test_mergeable_objects_delay_later_reservations_but_no_vote(leader):
    first, second = leader.reserve("ac", mergeable_count=1), leader.reserve("bc", mergeable_count=1)
    waiting_vote = leader.reserve("c", for_vote=True)
    assert states(first, second, waiting_vote) == "granted granted granted"
    assert (leader.blocks("a"), leader.blocks("c")) == (True, False)
    leader.release(waiting_vote), leader.release(second)
    later = leader.reserve("c")
    assert later.state == "waiting"
    leader.release(first)
    assert (later.state, leader.blocks("c")) == ("granted", True)


def test_a_queued_position_is_kept_for_its_own_session(leader):
    queued = leader.reserve("a", queue_only=True)
    assert states(queued, leader.reserve("a")) == "queued waiting"
    again = [leader.reserve("a", id=queued.request.id, owner=owner) for owner in ("other", "session", "session")]
    assert states(*again) == "BUSY granted BUSY"


@pytest.mark.parametrize(("hold_ms", "seconds"), [(2000, 2), (600_000, 10)])
def test_a_holder_expires(leader, hold_ms, seconds):
    leader.reserve("a", hold_ms=hold_ms)
    waiter = leader.reserve("a", wait_ms=30_000)
    leader.advance(seconds - 0.5)
    assert waiter.state == "waiting"
    leader.advance(0.5)
    assert (waiter.state, leader.waits) == ("granted", [0, seconds])
    assert leader.policy.events == {"granted": 2, "expired": 1}


@pytest.mark.parametrize(("wait_ms", "seconds"), [(5000, 5), (600_000, 30)])
def test_a_wait_times_out(leader, wait_ms, seconds):
    for _ in range(4):
        leader.reserve("a", hold_ms=9000, wait_ms=30_000)
    waiter = leader.reserve("a", wait_ms=wait_ms)
    while waiter.state == "waiting":
        leader.advance(1)
    assert (waiter.state, leader.now, leader.policy.events["timed_out"]) == ("BUSY", seconds, 1)


def test_a_vote_that_never_ends_does_not_make_a_reservation_hold_for_longer(leader):
    leader.locks.acquire(vote("a"))
    claim = leader.reserve("ab")
    leader.advance(2)
    assert (claim.state, leader.blocks("b")) == ("BUSY", False)


def test_the_operator_can_disable_reservations():
    assert ClockedQueue(max_hold_seconds=0).reserve("a").state == "BUSY"


@pytest.mark.parametrize("limit", [Amount(4, 1 << 20), Amount(1000, 4 * OID_OVERHEAD_BYTES)])
def test_one_database_cannot_use_up_the_budget(monkeypatch, limit):
    monkeypatch.setattr(reservations, "MAX_RESERVATIONS", limit)
    budget = Budget()
    budget.is_shared = True
    greedy, neighbour = ClockedQueue(budget=budget), ClockedQueue(budget=budget)
    claims = [greedy.reserve("a") for _ in range(3)]
    assert states(*claims, neighbour.reserve("a")) == "granted waiting BUSY granted"
    greedy.queue.on_leadership_lost()
    assert (claims[1].state, budget.amount()) == ("NOT_LEADER", (1, OID_OVERHEAD_BYTES))


def test_the_leader_never_issues_a_ticket_that_it_would_reject(leader):
    leader.reserve("a", ticket=LAST_TICKET - 1)
    ticket = leader.reserve("b").ticket
    assert check_reserve(pb.Reserve(id=bytes(16), written=oids("b"), ticket=ticket)) is None
    assert leader.blocks("b")


@pytest.mark.parametrize(
    "fields",
    [
        {"id": b"short"},
        {"written": []},
        {"checked": [b"short"]},
        {"checked": oids("b") * MAX_RESERVED_OIDS},
        {"ticket": LAST_TICKET},
        {"mergeable_count": 2},
    ],
)
def test_a_malformed_request_is_invalid(fields):
    assert check_reserve(pb.Reserve(**{"id": bytes(16), "written": oids("a")} | fields)).reason == pb.INVALID


@run
async def test_only_a_writer_may_reserve_or_release():
    async with world() as env:
        reader, writer = env.connect(), env.connect()
        await reader.hello(read_only=True)
        await writer.hello()
        request = pb.Reserve(id=bytes(16), written=oids("a"), hold_ms=1000, wait_ms=1000)
        assert (await reader.ask(reserve=request)).failure.reason == pb.READ_ONLY
        assert (await writer.ask(reserve=request)).reserved.ticket
        assert (await reader.ask(release=pb.Release(id=request.id))).failure.reason == pb.READ_ONLY


def find_exclusive(request):
    return {*request.written[: len(request.written) - request.mergeable_count]}


def must_wait(request, other):
    ours, theirs = find_exclusive(request), find_exclusive(other) if request.for_vote else {*other.written}
    is_conflict = bool(ours & {*theirs, *other.checked} or {*request.checked} & theirs)
    return other.ticket < request.ticket and not (request.for_vote and other.for_vote) and is_conflict


@pytest.mark.parametrize("number", range(10))
def test_the_queue_agrees_with_a_model_that_recomputes_every_wait(leader, number):
    rng, expected, deadlines = random.Random(number), {}, {}
    sessions = [object() for _ in range(3)]

    def draw_objects():
        letters, written = rng.sample("abcdef", 2), rng.randrange(3)
        return letters[:written], letters[written:]

    for step in range(200):
        action, ended = rng.choices(("reserve", "release", "tick", "close", "depose"), (50, 25, 15, 5, 1))[0], []
        if action == "reserve":  # tickets from other databases arrive out of order
            ticket, owner = step + rng.randrange(1, 10), rng.choice(sessions)
            written, checked = draw_objects()
            fields = {"for_vote": rng.random() < 0.3, "mergeable_count": rng.randint(0, len(written))}
            claim = leader.reserve(written, checked, owner, ticket=ticket, **fields)
            expected[claim], deadlines[claim] = "waiting", leader.now + 5
        elif action == "release" and deadlines:
            ended = [rng.choice(list(deadlines))]
            leader.release(*ended)
        elif action == "tick":
            leader.advance(1)
            ended = [each for each, deadline in deadlines.items() if deadline <= leader.now]
        elif action == "close":
            leader.queue.on_session_closed(sessions[0], leader.now)
            ended = [each for each in deadlines if each.owner is sessions[0]]
        elif action == "depose":
            leader.queue.on_leadership_lost()
            ended = list(deadlines)
        for each in ended:
            del deadlines[each]
            if expected[each] == "waiting":
                expected[each] = "NOT_LEADER" if action == "depose" else "BUSY"
        for each in deadlines:
            if expected[each] == "waiting" and not any(must_wait(each.request, o.request) for o in deadlines):
                expected[each], deadlines[each] = "granted", leader.now + 2
        assert {each: each.state for each in expected} == expected
        assert leader.budget.amount() == (len(deadlines), 2 * OID_OVERHEAD_BYTES * len(deadlines))
        written, checked = draw_objects()
        probe = pb.Reserve(written=oids(written), checked=oids(checked), ticket=step, for_vote=True)
        holders = [each.request for each in deadlines if expected[each] == "granted"]
        assert leader.blocks(written, checked, step) == any(must_wait(probe, each) for each in holders)


def measure_reservations(letters):
    leader = ClockedQueue()
    gc.collect()  # empties the interpreter's free lists, whose reuse tracemalloc does not see
    tracemalloc.start()
    try:
        for letter in letters:
            leader.reserve(letter)
        return tracemalloc.get_traced_memory()[0]
    finally:
        tracemalloc.stop()


@pytest.mark.integration
def test_overlapping_reservations_need_no_more_memory_than_unrelated_ones():
    overlapping, unrelated = measure_in_new_process(measure_reservations, ("a" * 128,), ([*map(chr, range(128))],))
    assert overlapping < 1.2 * unrelated


@pytest.mark.parametrize(("attempt_ms", "state"), [(0, "granted"), (9_999, "granted"), (10_000, "BUSY")])
def test_attempt_that_outlasts_the_longest_hold_is_refused(attempt_ms, state):
    assert ClockedQueue().reserve("a", attempt_ms=attempt_ms).state == state


def test_stall_is_reported_only_behind_one_slow_holder():
    leader = ClockedQueue()
    first, second = leader.reserve("a", attempt_ms=5000), leader.reserve("a", attempt_ms=5000)
    direct, indirect = leader.reserve("ab", stall_ms=800), leader.reserve("b", stall_ms=800)
    patient = leader.reserve("a")
    leader.now = 0.7
    leader.release(first)
    leader.queue.tick(1.4)
    assert (second.state, direct.events, indirect.events) == ("granted", [], [])
    leader.now = 1.6
    leader.queue.tick(leader.now)
    assert [each.events[0].reserved.is_stalled for each in (direct, indirect)] == [True, True]
    assert leader.reserve("a", stall_ms=800).events[0].reserved.is_stalled
    again = leader.reserve("ab", id=direct.request.id, stall_ms=800)
    assert again.state == "waiting"
    leader.release(second)
    assert (again.state, again.ticket, patient.state) == ("granted", direct.ticket, "waiting")


@pytest.mark.parametrize(
    ("holder_ms", "now", "is_stalled"),
    [(1000, 1.4, False), (1000, 1.5, True), (5000, 0.7, False), (5000, 0.8, True)],
)
def test_holder_is_slow_only_if_it_takes_much_longer_than_the_waiter(holder_ms, now, is_stalled):
    leader = ClockedQueue()
    leader.reserve("a", attempt_ms=holder_ms)
    waiter, peer = (leader.reserve("a", attempt_ms=ms, stall_ms=800) for ms in (100, holder_ms))
    leader.queue.tick(now)
    assert [each.reserved.is_stalled for each in waiter.events] == [True] * is_stalled
    assert not peer.events
