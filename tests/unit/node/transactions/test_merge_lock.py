"""A vote that has merged keeps its objects locked while its client merges again."""

import itertools
import random
from copy import deepcopy

import pytest
from raftstorage.client.storage.commit.tpc import MAX_VOTE_ROUNDS
from raftstorage.node.engine.types import Z64
from raftstorage.node.replica.budgets import Budgets
from raftstorage.node.transactions import pending
from raftstorage.node.transactions.pending import CoordinatorLimits, PendingTransaction
from raftstorage.node.transactions.reservations import ReservationPolicy
from raftstorage.proto import LAST_TICKET
from raftstorage.proto import storage_pb2 as pb

from tests.support.transaction_parts import collect_parts, split_transaction
from tests.unit.node.transactions.harness import NOW, A, B, C, CoordinatorNode, change, oid

LEASE = 30


class Leader(CoordinatorNode):
    """Objects 1 and 2 exist, so a change that is based on no revision conflicts."""

    def __init__(self, in_parts=False, limits=None, **options):
        super().__init__(limits, reservation_policy=ReservationPolicy(10.0), **options)
        self.in_parts = in_parts
        self.commit(b"0" * 16, change(1, 2))
        self.apply()

    def current(self, *numbers):
        records = (
            pb.NewRecord(oid=oid(each), base_serial=self.engine.reader.current_serial(oid(each)) or Z64, data=b"x")
            for each in numbers
        )
        return pb.Transaction(records=records)

    def ask(self, transaction_id, transaction, has_merged=True, now=NOW):
        responses, body, parts = [], transaction.SerializeToString(), None
        if self.in_parts:
            bodies, body = split_transaction(transaction, [1])
            parts = collect_parts(transaction_id, bodies, body)
        header = pb.Transaction.FromString(body)
        work = PendingTransaction(transaction_id, transaction_id, header, body, responses.append, True, parts)
        work.wants_merge_lock, work.ticket = has_merged, LAST_TICKET
        self.coordinator.begin(work, now)
        return responses

    def complete(self, transaction_id):
        responses = self.finish(transaction_id)
        self.apply()
        assert responses[0].HasField("committed")

    def reserve(self, number):
        responses, request = [], pb.Reserve(id=C, written=[oid(number)], hold_ms=5000, wait_ms=5000)
        self.coordinator.reservations.reserve(C, request, responses.append, NOW)
        return responses


def state(responses):
    if not responses:
        return "waiting"
    (event,) = responses
    if event.HasField("failure"):
        return pb.Reason.Name(event.failure.reason)
    return "conflicts" if event.vote.conflicts else "accepted"


@pytest.fixture(params=["one request", "parts", "coarse"])
def leader(request, monkeypatch):
    if request.param == "coarse":
        monkeypatch.setattr(pending, "COARSE_LOCK_THRESHOLD", 0)
    return Leader(in_parts=request.param != "one request")


@pytest.fixture(params=["parts", "coarse"])
def large(request, monkeypatch):
    """A leader whose `ask` sends parts."""
    monkeypatch.setattr(pending, "COARSE_LOCK_THRESHOLD", 1 if request.param == "coarse" else 1000)
    return Leader(in_parts=True)


@pytest.mark.parametrize(
    ("has_merged", "checks", "rival"),
    [(False, (), "accepted"), (True, (), "waiting"), (True, (2,), "accepted")],
    ids=["first vote", "has merged", "read conflict"],
)
def test_only_a_vote_that_can_merge_again_keeps_its_objects(leader, has_merged, checks, rival):
    assert state(leader.ask(A, change(1, checks=checks), has_merged)) == "conflicts"
    assert state(leader.vote(B, leader.current(1))) == rival


ENDINGS = {
    "abort": (lambda leader: leader.coordinator.abort(A, NOW), "accepted"),
    "session": (lambda leader: leader.coordinator.on_session_closed(A, NOW), "accepted"),
    "operator": (lambda leader: leader.coordinator.abort_votes_of(A, NOW), "accepted"),
    "lease": (lambda leader: leader.coordinator.tick(NOW + 1), "accepted"),
    "other objects": (lambda leader: leader.ask(A, leader.current(2)), "accepted"),
    "leader change": (lambda leader: leader.coordinator.on_leadership_lost(), "NOT_LEADER"),
    "write hold": (lambda leader: leader.coordinator.hold_writers("operator", NOW), "BUSY"),
    "commit": (lambda leader: (leader.ask(A, leader.current(1)), leader.complete(A)), "conflicts"),
}


@pytest.mark.parametrize("ending", ENDINGS)
def test_a_merge_lock_ends(leader, ending):
    end, expected = ENDINGS[ending]
    leader.ask(A, change(1))
    rival = leader.vote(B, leader.current(1))
    assert state(rival) == "waiting"
    end(leader)
    assert state(rival) == expected
    leader.coordinator.abort(A, NOW), leader.coordinator.abort(B, NOW)
    assert leader.coordinator.is_idle


def test_the_waiters_for_a_merge_lock_cannot_crowd_out_its_holder():
    leader = Leader(limits=CoordinatorLimits(max_pending_bytes=100_000))
    large = leader.current(1)
    large.records[0].data = bytes(20_000)
    leader.ask(A, change(1))
    rivals = [leader.vote(bytes([number]) * 16, deepcopy(large)) for number in range(5)]
    assert [state(rivals[0]), state(rivals[-1])] == ["waiting", "BUSY"]
    assert state(leader.ask(A, large)) == "accepted"
    assert state(rivals[0]) == "waiting"


def test_further_conflicts_do_not_renew_a_merge_lock(leader):
    leader.ask(A, change(1))
    rival = leader.vote(B, leader.current(1))
    assert state(leader.ask(A, change(1), now=NOW + 0.9)) == "conflicts"
    assert state(rival) == "waiting"
    leader.coordinator.tick(NOW + 1)
    assert state(rival) == "accepted"


def measure_lease(leader, transaction_id, began):
    """Take a merge lock and let it expire. Return the whole seconds for which a rival has waited."""
    assert state(leader.ask(transaction_id, change(1), now=began)) == "conflicts"
    rival = leader.vote(B, leader.current(1), began)
    for seconds in range(2 * LEASE):
        leader.coordinator.tick(began + seconds)
        if rival:
            break
    leader.coordinator.abort(B, began + seconds)
    return seconds


def test_the_lease_doubles_after_each_expiry_for_that_transaction_only(leader):
    leases = [measure_lease(leader, A, NOW + 100 * turn) for turn in range(9)]
    assert leases == [1, 2, 4, 8, 16, LEASE, LEASE, *([0, 0] if leader.in_parts else [LEASE, LEASE])]
    assert measure_lease(leader, C, NOW + 1000) == 1


def test_only_the_latest_expired_leases_are_remembered():
    leader = Leader(limits=CoordinatorLimits(max_expired=1))
    leases = [measure_lease(leader, each, NOW + 100 * turn) for turn, each in enumerate([A, A, C, A])]
    assert leases == [1, 2, 1, 1]


def test_a_short_lease_expires_before_a_longer_one_that_began_earlier():
    leader = Leader()
    for turn in range(3):
        measure_lease(leader, A, NOW - 100 + 10 * turn)
    leader.ask(A, change(2))
    assert measure_lease(leader, C, NOW) == 1


@pytest.mark.parametrize("in_parts", [False, True])
def test_each_client_that_froze_while_it_waited_delays_the_others_by_a_second(in_parts):
    leader = Leader(in_parts)
    leader.vote(A, leader.current(1))
    frozen = [leader.ask(bytes([number]) * 16, change(1)) for number in range(3)]
    healthy = leader.vote(B, leader.current(1))
    leader.coordinator.abort(A, NOW)
    for seconds in 1, 2, 3:
        assert state(healthy) == "waiting"
        leader.coordinator.tick(NOW + seconds)
    assert [*map(state, frozen), state(healthy)] == ["conflicts"] * 3 + ["accepted"]


def test_a_merge_lock_is_not_counted_or_reported_as_a_vote():
    expired, budgets = [], Budgets()
    leader = Leader(on_expired=expired.append, budgets=budgets)
    coordinator = leader.coordinator
    leader.ask(A, change(1))
    rival = leader.vote(B, leader.current(1))
    assert (coordinator.voted, coordinator.blocking_votes(), budgets.voted.items) == ({}, {}, 0)
    assert not coordinator.is_in_progress(A)
    assert state(rival) == "waiting"
    coordinator.tick(NOW + 1)
    assert (state(rival), expired) == ("accepted", [])


def send_commit(leader, transaction):
    responses = []
    bodies, body = split_transaction(transaction, [1])
    parts, header = collect_parts(A, bodies, body), pb.Transaction.FromString(body)
    leader.coordinator.begin(PendingTransaction(A, A, header, body, responses.append, False, parts), NOW)
    return responses


def complete_check(leader):
    while leader.coordinator.has_deferred_work:
        leader.coordinator.advance(NOW)


def vote_again(leader):
    responses = leader.ask(A, leader.current(1, 2))
    complete_check(leader)
    return responses


#: How a holder of a merge lock continues, the phase that it is then reported in, and whether it can be aborted.
HOLDER_STATES = {
    "merging": (lambda leader: None, "resend", True),
    "vote in check": (lambda leader: leader.ask(A, leader.current(1, 2)), "check", True),
    "voted": (vote_again, None, True),
    "commit in check": (lambda leader: send_commit(leader, leader.current(1, 2)), "check", False),
    "finished": (lambda leader: (vote_again(leader), leader.finish(A)), "replication", False),
    "joining": (
        lambda leader: (
            vote_again(leader),
            leader.coordinator.finish(A, NOW, [].append, pb.Joint(id=C, participants=2)),
        ),
        "replication",
        False,
    ),
}


@pytest.fixture(params=[1, 1000], ids=["coarse", "fine"])
def holding(request, monkeypatch):
    """A leader whose checks take several steps, and on which A has a merge lock."""
    monkeypatch.setattr(pending, "COARSE_LOCK_THRESHOLD", request.param)
    leader = Leader(in_parts=True, limits=CoordinatorLimits(slice_objects=1))
    responses = leader.ask(A, change(1, 2))
    complete_check(leader)
    assert state(responses) == "conflicts"
    return leader


@pytest.mark.parametrize("holder_state", HOLDER_STATES)
def test_an_operator_sees_every_holder_and_aborts_it_until_its_second_phase(holding, holder_state):
    proceed, phase, is_abortable = HOLDER_STATES[holder_state]
    coordinator = holding.coordinator
    rival = holding.vote(B, holding.current(1))
    proceed(holding)
    commits = coordinator.commits_in_progress().values()
    found = [(each.holder.owner, each.phase, each.is_abortable, len(each.waiters)) for each in commits]
    assert found == ([(A, phase, is_abortable, 1)] if phase else [])
    assert bool(coordinator.blocking_votes()) == (phase is None)
    assert coordinator.abort_votes_of(C, NOW) == 0
    assert coordinator.abort_votes_of(A, NOW) == is_abortable
    assert state(rival) == ("accepted" if is_abortable else "waiting")


@pytest.mark.parametrize("holder_state", [name for name, row in HOLDER_STATES.items() if row[2]])
@pytest.mark.parametrize("sequel", ["vote", "finish", "commit", "leader change"])
def test_an_abort_refuses_votes_and_finishes_but_no_commit(holding, holder_state, sequel):
    HOLDER_STATES[holder_state][0](holding)
    holding.coordinator.abort_votes_of(A, NOW)
    holding.coordinator.on_session_closed(A, NOW)
    assert holding.coordinator.is_idle
    if sequel == "vote":
        assert [state(vote_again(holding)), state(vote_again(holding))] == ["CONFLICT"] * 2
    elif sequel == "finish":
        assert state(holding.finish(A)) == "CONFLICT"
    elif sequel == "commit":
        responses = send_commit(holding, holding.current(1, 2))
        complete_check(holding)
        holding.apply()
        assert responses[0].HasField("committed")
    else:
        holding.coordinator.on_leadership_lost()
        assert state(vote_again(holding)) == "accepted"


def test_a_repeated_request_does_not_restart_the_reported_wait(holding):
    for seconds in 0, 0.5:
        holding.vote(B, holding.current(1), NOW + seconds)
    assert [each.waiting_since for each in holding.coordinator.commits_in_progress()[A].waiters] == [NOW]


def test_a_merge_lock_does_not_delay_the_owner_of_the_write_hold(leader):
    """A doubled lease can outlast the hold, and an in-place restore fails once other commits get in."""
    leader.ask(A, change(1))
    assert leader.coordinator.hold_writers(B, NOW).writers_held.is_drained
    assert state(leader.ask(A, change(1))) == "BUSY"
    assert state(leader.ask(B, leader.current(1), has_merged=False)) == "accepted"


@pytest.mark.parametrize("is_shared", [False, True])
def test_the_memory_of_merge_locks_is_bounded(is_shared):
    budgets = Budgets()
    budgets.is_shared = is_shared
    leader = Leader(
        limits=CoordinatorLimits(max_pending_bytes=150 * pending.OBJECT_OVERHEAD_BYTES), budgets=budgets
    )
    assert state(leader.ask(A, change(1, *range(100, 200)))) == "conflicts"
    assert state(leader.ask(B, change(2, *range(200, 300)))) == "BUSY"
    leader.coordinator.abort(A, NOW)
    assert state(leader.ask(B, change(2, *range(200, 300)))) == "conflicts"


@pytest.mark.parametrize("writes", [False, True], ids=["checks", "writes"])
def test_a_merge_lock_gives_no_access_to_an_object_that_it_does_not_cover(leader, writes):
    leader.ask(A, change(1))
    assert state(leader.vote(B, leader.current(2))) == "accepted"
    wider = leader.current(1, 2) if writes else leader.current(1)
    if not writes:
        wider.checks.add(oid=oid(2), serial=leader.engine.reader.current_serial(oid(2)))
    responses = leader.ask(A, wider)
    assert state(responses) == "waiting"
    leader.complete(B)
    assert state(responses) == "conflicts"


def test_a_merge_lock_cannot_be_finished(leader):
    leader.ask(A, change(1))
    assert state(leader.finish(A)) == "UNKNOWN_VOTE"


def test_an_earlier_reservation_turns_back_a_vote_that_has_merged(leader):
    leader.reserve(1)
    assert state(leader.ask(A, change(1))) == "RESERVED"
    leader.coordinator.reservations.release(C, NOW)
    assert leader.coordinator.is_idle


def test_a_later_reservation_waits_for_a_merge_lock(leader):
    leader.ask(A, change(1))
    granted = leader.reserve(1)
    assert state(leader.ask(A, leader.current(1))) == "accepted"
    assert not granted
    leader.complete(A)
    assert granted[0].reserved.last_tid == leader.engine.last_tid


@pytest.mark.parametrize("merge_seconds", [(5, 5, 5, 5), (1, 2, 5, 29)])
def test_several_slow_merges_commit_beside_a_busy_rival(leader, merge_seconds):
    now, votes = NOW, []

    def run_client(name, seconds):
        transaction = change(1)
        for sent in itertools.count(1):
            responses = leader.ask(name, transaction, has_merged=sent > 1, now=now)
            while not responses:
                yield
            if state(responses) == "accepted":
                break
            transaction = leader.current(1)
            yield from [None] * seconds
        assert leader.finish(name, now) == []
        leader.apply(now=now)
        if seconds:
            votes.append(sent)

    clients = [run_client(b"%016d" % (number + 1), each) for number, each in enumerate(merge_seconds)]
    for now in range(int(NOW), int(NOW) + 500):
        leader.coordinator.tick(now)
        if len(votes) < len(merge_seconds) and len(clients) <= len(merge_seconds):
            clients.append(run_client(b"rival%011d" % now, 0))
        clients = [each for each in clients if not next(each, "done")]
    assert len(votes) == len(merge_seconds) and 3 < max(votes) <= MAX_VOTE_ROUNDS
    assert leader.coordinator.is_idle


@pytest.mark.parametrize("seed", range(20))
def test_no_transaction_needs_more_than_three_votes_in_any_order(leader, seed):
    """Clients that merge share the leader with one that does not set `has_merged`."""
    rng, votes = random.Random(seed), []

    def run_client(number):
        for count in range(5):
            name, objects = b"%08d%08d" % (number + 1, count), rng.sample(range(1, 5), rng.randint(1, 3))
            sent = 0
            while True:
                transaction = leader.current(*objects)
                yield  # the client works or merges
                responses = leader.ask(name, transaction, has_merged=bool(sent and number))
                sent += 1
                while not responses:
                    yield
                if state(responses) == "accepted":
                    break
            yield
            leader.complete(name)
            votes.append(sent if number else 0)

    clients = [run_client(number) for number in range(8)]
    for _ in range(20_000):
        if clients and next(client := rng.choice(clients), "done"):
            clients.remove(client)
    assert (len(votes), max(votes)) == (40, 3)
    assert leader.coordinator.is_idle


@pytest.mark.parametrize(("paused", "rival"), [(A, "waiting"), (C, "accepted")], ids=["owner", "other"])
def test_a_pause_of_its_owners_stream_extends_a_merge_lock(leader, paused, rival):
    assert state(leader.ask(A, change(1))) == "conflicts"
    leader.coordinator.extend_leases(paused, 2 * LEASE)
    leader.coordinator.tick(NOW + LEASE)
    assert state(leader.vote(B, leader.current(1), NOW + LEASE)) == rival


def measure_hold(leader, each_second, began=NOW):
    """Take a merge lock on objects 1 and 2. Return the whole seconds for which a rival then waits."""
    assert state(leader.ask(A, change(1, 2), now=began)) == "conflicts"
    rival = leader.vote(B, leader.current(2), began)
    for tenths in itertools.count(step=5):
        now = began + tenths / 10
        leader.coordinator.tick(now)
        if rival or tenths > 10_000:
            leader.coordinator.abort(B, now)
            return tenths // 10
        each_second(leader, now)


def receive_part(leader, now):
    leader.coordinator.on_part_received(A, now)


#: What the holder's client does, and the seconds after which a rival gets its turn. The limit is three leases.
HOLDERS = {
    "freezes": (lambda leader, now: None, 1),
    "freezes during the resend": (lambda leader, now: now <= NOW + 20 and receive_part(leader, now), 21),
    "trickles parts": (receive_part, 3 * LEASE),
    "sends another transaction": (lambda leader, now: leader.coordinator.on_part_received(C, now), 1),
    "is paused by a slow disk": (lambda leader, now: leader.coordinator.extend_leases(A, 0.5), 3 * LEASE),
    "never merges": (
        lambda leader, now: (receive_part(leader, now), leader.ask(A, change(1, 2), now=now))[0],
        3 * LEASE,
    ),
}


@pytest.mark.parametrize("holder", HOLDERS)
def test_no_holder_outlasts_its_lease_or_its_time_limit(large, holder):
    each_second, seconds = HOLDERS[holder]
    assert measure_hold(large, each_second) == seconds


def test_the_time_limit_is_for_all_merge_locks_of_a_transaction_together(large):
    def reconnect_after_a_minute(leader, now):
        receive_part(leader, now)
        if now == NOW + 60:
            leader.coordinator.on_session_closed(A, now)

    holds = [measure_hold(large, reconnect_after_a_minute, NOW + 1000 * turn) for turn in range(3)]
    assert holds == [60, 30, 0]


def test_the_time_limit_and_the_first_lease_grow_with_the_transaction():
    """The manual gives a second for each 2 MiB and for each 2,000 objects."""
    transaction = change(1, *range(100, 20_099))
    transaction.records[0].data = bytes((20 << 20) - transaction.ByteSize())
    for each_second, seconds in (lambda leader, now: None, 3), (receive_part, 3 * LEASE + 10 + 10):
        leader, responses = Leader(), []
        bodies, rest = split_transaction(transaction, [1000] * 20)
        work = PendingTransaction(
            A, A, pb.Transaction(), rest, responses.append, True, collect_parts(A, bodies, rest)
        )
        work.wants_merge_lock = True
        leader.coordinator.begin(work, NOW)
        while leader.coordinator.has_deferred_work:
            leader.coordinator.advance(NOW)
        rival = leader.vote(B, leader.current(1))
        for waited in itertools.count():
            leader.coordinator.tick(NOW + waited + 0.01)
            if rival:
                break
            each_second(leader, NOW + waited + 0.5)
        assert (state(responses), waited) == ("conflicts", seconds)


def test_a_part_does_not_renew_the_lock_of_a_small_transaction():
    assert measure_hold(Leader(), receive_part) == 1


def start_slow_check(threshold, monkeypatch):
    monkeypatch.setattr(pending, "COARSE_LOCK_THRESHOLD", threshold)
    leader = Leader(in_parts=True, limits=CoordinatorLimits(slice_objects=1))

    def finish_checks(now=NOW):
        while leader.coordinator.has_deferred_work:
            leader.coordinator.advance(now)

    return leader, finish_checks


@pytest.mark.parametrize("threshold", [1, 1000], ids=["coarse", "parts"])
def test_waiters_are_notified_from_the_resend_until_the_commit(threshold, monkeypatch):
    leader, finish_checks = start_slow_check(threshold, monkeypatch)

    def is_notified(responses, with_proposed=False):
        return responses.append in leader.coordinator.list_long_requests(with_proposed=with_proposed)

    leader.ask(A, change(1, 2, 3))
    finish_checks()
    rival = leader.vote(B, leader.current(2))
    leader.vote(b"D" * 16, change(9))
    bystander = leader.vote(C, change(9))
    assert is_notified(rival) and not is_notified(bystander)
    second = leader.ask(A, leader.current(1, 2, 3))
    leader.coordinator.tick(NOW + 20)  # the lease does not run during the check
    assert (state(second), state(rival), is_notified(rival)) == ("waiting", "waiting", True)
    finish_checks(NOW + 20)
    assert state(second) == "accepted" and not is_notified(rival, with_proposed=True)
    leader.finish(A, NOW + 20)
    assert is_notified(rival, with_proposed=True) and not is_notified(rival)
    leader.apply()
    assert state(rival) == "conflicts"


def test_the_waiters_of_a_small_merge_lock_are_not_notified():
    leader = Leader()
    leader.ask(A, change(1))
    leader.vote(B, leader.current(1))
    assert leader.coordinator.list_long_requests(with_proposed=True) == []


@pytest.mark.parametrize("threshold", [1, 1000], ids=["coarse", "parts"])
def test_a_large_waiter_keeps_its_turn_while_its_check_catches_up(threshold, monkeypatch):
    leader, finish_checks = start_slow_check(threshold, monkeypatch)
    leader.vote(B, leader.current(1, 7, 8))
    rebuild = leader.ask(A, change(1, 2))
    finish_checks()
    leader.complete(B)
    editor = leader.vote(C, leader.current(1))
    finish_checks()
    assert (state(rebuild), state(editor)) == ("conflicts", "waiting")


def test_a_merge_lock_covers_the_objects_that_have_not_conflicted_yet(large):
    """Otherwise each resend could meet a new conflict."""
    transaction = large.current(1, 2)
    transaction.records[0].base_serial = Z64
    (response,) = large.ask(A, transaction)
    assert [each.oid for each in response.vote.conflicts] == [oid(1)]
    assert state(large.vote(B, large.current(2))) == "waiting"
    assert state(large.vote(C, change(9))) == "accepted"


@pytest.mark.parametrize("is_free", [False, True])
def test_a_merge_lock_grows_to_a_new_conflict_completely_or_is_released(leader, is_free):
    leader.ask(A, change(1, 5))
    if not is_free:
        leader.vote(B, leader.current(2))
    wider = leader.ask(A, change(1, 2, 5))
    rival = leader.vote(C, leader.current(1))
    assert (state(wider), state(rival)) == (("conflicts", "waiting") if is_free else ("waiting", "accepted"))


def test_two_large_transactions_that_share_two_counters_commit_in_turn(large):
    first, second = large.ask(A, change(1, 2, 5)), large.ask(B, change(2, 1, 6))
    assert (state(first), state(second)) == ("conflicts", "waiting")
    assert state(large.ask(A, large.current(1, 2, 5))) == "accepted"
    large.complete(A)
    assert (state(second), state(editor := large.vote(C, large.current(1)))) == ("conflicts", "waiting")
    assert state(large.ask(B, large.current(2, 1, 6))) == "accepted"
    large.complete(B)
    assert state(editor) == "conflicts" and large.coordinator.is_idle


def test_a_vote_that_does_not_ask_never_waits_for_its_own_merge_lock(leader):
    leader.ask(A, change(1))
    assert state(leader.ask(A, leader.current(1), has_merged=False)) == "accepted"
