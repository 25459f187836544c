"""The sans-IO retry flows and the read balancer, driven with scripted responses and a fake clock."""

from __future__ import annotations

import itertools
import random
from collections import Counter

import pytest
from raftstorage.client.errors import ClientDisconnected, ClusterError, CommitOutcomeUnknown, StorageFull
from raftstorage.client.routing.balancer import ReplicaTable
from raftstorage.client.routing.leader import READ_ONLY_RETRY_SECONDS, leader_flow
from raftstorage.client.routing.reads import read_flow
from raftstorage.client.routing.retry import (
    Backoff,
    Call,
    FlowInput,
    Response,
    Signal,
    StreamLost,
)
from raftstorage.proto import storage_pb2 as pb

from tests.support.flows import COMMIT, COMMITTED, FINISH, RECORD, Z64, FlowDriver, failure


class FixedRandom:
    def random(self) -> float:
        return 0.0


def test_reads_are_spread_over_all_replicas() -> None:
    world = FlowDriver()
    requested = []
    for _ in range(4):
        send = world.start(world.read(call=Call("load_many", pb.LoadMany())))
        assert send is not None
        requested.append(send.address)
        world.tell(Response(send.address, RECORD))
        assert world.result is RECORD
    assert requested == ["b", "c", "a", "b"]


def test_a_scan_avoids_the_leader() -> None:
    """Every commit needs the leader, but only one of the two followers."""
    world = FlowDriver()
    walk = Call("read_transactions", pb.ReadTransactions())
    requested = []
    for _ in range(4):
        send = world.start(world.read(call=walk))
        assert send is not None
        requested.append(send.address)
        world.tell(Response(send.address, RECORD))
    assert requested == ["b", "c", "b", "c"]
    alone = FlowDriver("a").start(FlowDriver("a").read(call=walk))
    assert alone is not None and alone.address == "a"


def shares(table: ReplicaTable, reads: int = 1000) -> dict[str, int]:
    """Return how many of `reads` consecutive reads each replica receives."""
    given: dict[str, int] = dict.fromkeys(table.replicas, 0)
    for _ in range(reads):
        replica = table.choose_reader(Z64, set())
        assert replica is not None
        given[replica.address] += 1
    return given


def test_a_replica_gets_its_share_by_weight_and_less_when_it_is_slow() -> None:
    table = FlowDriver().table
    for address in "de":
        table.add(address).connected = True
    assert set(shares(table).values()) == {200}
    table.update_placement(table.replicas["a"], pb.Welcome(read_weight=50))
    table.update_placement(table.replicas["b"], pb.Welcome(read_weight=0))
    assert shares(table, 700) == {"a": 100, "b": 0, "c": 200, "d": 200, "e": 200}
    table.replicas["c"].latency = 0.05  # the other replicas take 1 ms
    given = shares(table)
    assert 0 < given["c"] < 50 and given["d"] > 350
    for address in "acde":
        table.replicas[address].connected = False
    assert shares(table)["b"] == 1000, "the only connected replica must get all reads"


@pytest.mark.parametrize("near_seconds", [0.0002, 0.005, 0.05])
@pytest.mark.parametrize("replicas", ["ab", "abc"])
def test_a_replica_that_is_50_ms_farther_serves_under_a_tenth_of_the_loads(near_seconds, replicas) -> None:
    table = FlowDriver(*replicas).table
    served = dict.fromkeys(replicas, 0)
    for _ in range(2000):
        replica = table.choose_sticky_reader(Z64)
        served[replica.address] += 1
        replica.latency += (near_seconds + 0.05 * (replica.address == "b") - replica.latency) / 8
    assert 0 < served["b"] < 200


@pytest.mark.parametrize("slow_seconds", [0.02, 0.04])
@pytest.mark.parametrize(
    ("name", "absent"), [("connected", False), ("suspect", True), ("is_late", True), ("applied_tid", b"")]
)
def test_a_slow_replica_that_returns_gets_less_than_half_of_any_page(name, absent, slow_seconds) -> None:
    def count_slow_loads() -> int:
        """Load a page of 30 objects, and return how many of them the returning replica served."""
        count = 0
        for _ in range(30):
            replica = table.choose_sticky_reader(Z64)
            replica.latency += ((slow_seconds if replica is returning else 0.001) - replica.latency) / 8
            count += replica is returning
        return count

    table = FlowDriver().table
    returning = table.replicas["b"]
    present = getattr(returning, name)
    setattr(returning, name, absent)
    assert max(count_slow_loads() for _ in range(20)) == 0
    setattr(returning, name, present)
    assert 0 < max(count_slow_loads() for _ in range(20)) < 15


def test_a_commit_does_not_wait_for_a_follower_once_the_leader_is_connected_again() -> None:
    world = FlowDriver("b", "c")
    assert world.start(world.lead()).address == "b"
    assert world.tell(Signal.TOPOLOGY_CHANGED) is None
    world.table.replicas["a"].connected = True
    assert world.tell(Signal.TOPOLOGY_CHANGED).address == "a"


def test_a_commit_returns_to_a_leader_that_reconnects_during_the_pause() -> None:
    """The followers may be unreachable too, and each would take seconds to find out."""
    world = FlowDriver("a", "b", "c")
    sent = world.start(world.lead())
    world.table.replicas["a"].connected = False
    assert world.tell(StreamLost("a", sent.attempt)) is None
    world.table.replicas["a"].connected = True
    assert world.tell(Signal.TOPOLOGY_CHANGED).address == "a"


def test_a_small_weight_is_not_exceeded() -> None:
    table = FlowDriver("a", "b").table
    table.update_placement(table.replicas["a"], pb.Welcome(read_weight=1))
    assert shares(table, 10_100)["a"] == pytest.approx(100, abs=2)


def test_catch_up_after_downtime_is_limited() -> None:
    table = FlowDriver("a", "b").table
    table.replicas["b"].connected = False
    shares(table, 10_000)
    table.replicas["b"].connected = True
    assert 500 <= shares(table)["b"] < 600


def test_other_zones_are_used_when_the_local_zone_has_no_replica() -> None:
    table = FlowDriver("a", "b", "c").table
    table.zone = "north"
    for address, zone in (("a", "north"), ("b", "south"), ("c", "")):
        table.update_placement(table.replicas[address], pb.Welcome(zone=zone))
    assert shares(table, 10) == {"a": 10, "b": 0, "c": 0}
    table.replicas["a"].suspect = True
    assert shares(table, 10) == {"a": 0, "b": 5, "c": 5}


def test_an_unknown_zone_is_reported_once_all_replicas_are_connected() -> None:
    table = FlowDriver().table
    del table.replicas["c"]
    table.zone = "nroth"
    table.replicas["b"].connected = False
    table.update_placement(table.replicas["a"], pb.Welcome(zone="south"))
    assert not table.zone_warning()
    table.replicas["b"].connected = True
    table.update_placement(table.replicas["b"], pb.Welcome(zone="north"))
    assert (
        table.zone_warning() == "no node is in zone 'nroth', so reads go to all nodes; their zones: north, south"
    )
    table.update_placement(table.replicas["b"], pb.Welcome(zone="nroth"))
    assert not table.zone_warning()
    table.zone = ""
    assert not table.zone_warning()


def test_a_read_prefers_responsive_replicas_that_have_applied_the_snapshot() -> None:
    world = FlowDriver()
    world.table.replicas["b"].applied_tid = world.table.replicas["a"].applied_tid = b"\0" * 7 + b"\5"
    first = world.start(world.read(b"\0" * 7 + b"\5"))
    assert first is not None and first.address == "b"
    world.table.replicas["b"].suspect = True
    second = world.start(world.read(b"\0" * 7 + b"\5"))
    assert second is not None and second.address == "a"


def test_a_slow_read_is_hedged_and_the_first_response_wins() -> None:
    world = FlowDriver()
    first = world.start(world.read())
    assert world.step.timeout == pytest.approx(0.1)
    second = world.tell(Signal.TIMEOUT)
    assert first is not None and second is not None and first.address != second.address
    world.tell(Response(first.address, RECORD))
    assert world.result is RECORD
    assert world.retries == 1


@pytest.mark.parametrize("finally_received", [2 << 20, 0], ids=["stalled", "another message has ended"])
def test_a_large_response_is_not_hedged_while_it_arrives(finally_received: int) -> None:
    """A slow network would have to carry the response twice."""
    world = FlowDriver()
    call = Call("read_transactions", pb.ReadTransactions(max_bytes=4 << 20))
    first = world.start(read_flow(world.context, call, Z64, 60))
    assert first is not None
    assert world.step.timeout > 2
    replica, received_bytes = world.table.replicas[first.address], [0]
    replica.partial_bytes = lambda: received_bytes[0]
    for size in (1, 1 << 20, 2 << 20):
        received_bytes[0] = size
        assert world.tell(Signal.TIMEOUT) is None
    received_bytes[0] = finally_received
    second = world.tell(Signal.TIMEOUT)
    assert second is not None and second.address != first.address


@pytest.mark.parametrize(
    "fault", [StreamLost("b"), Response("b", failure(pb.LAGGING)), Response("b", failure(pb.BUSY))]
)
def test_a_rejected_or_lost_read_is_retried_immediately(fault: FlowInput) -> None:
    world = FlowDriver()
    first = world.start(world.read())
    assert first is not None and first.address == "b"
    second = world.tell(fault)
    assert second is not None and second.address == "c"


def test_a_definite_response_is_not_retried() -> None:
    world = FlowDriver()
    world.start(world.read())
    missing = failure(pb.NO_SUCH_OBJECT)
    world.tell(Response("b", missing))
    assert world.result is missing


def test_an_internal_error_is_retried_elsewhere_and_returned_if_all_replicas_fail() -> None:
    world = FlowDriver("b", "c")
    world.start(world.read())
    broken = failure(pb.INTERNAL)
    assert world.tell(Response("b", broken)) is not None
    assert world.tell(Response("c", broken)) is None and world.result is None
    send = world.wake_until_sent()
    world.tell(Response(send.address, broken))
    assert world.result is broken


def test_a_read_waits_for_a_replica_until_its_deadline() -> None:
    world = FlowDriver()
    for replica in world.table.replicas.values():
        replica.connected = False
    assert world.start(world.read()) is None
    world.table.replicas["c"].connected = True
    send = world.tell(Signal.TOPOLOGY_CHANGED)
    assert send is not None and send.address == "c"
    world.table.replicas["c"].connected = False
    world.tell(StreamLost("c"))
    with pytest.raises(ClientDisconnected):
        for _ in range(1000):
            world.tell(Signal.TIMEOUT)
    assert world.now == pytest.approx(105.0)


def test_a_write_follows_the_leader_hint() -> None:
    world = FlowDriver(leader=2)
    world.table.replicas["b"].node_id = 0  # its node id is not known yet
    send = world.start(world.lead())
    assert send is not None and send.address == "b"
    world.table.update_leader(pb.Leader(term=2, node_id=3, address="c"))  # the rejection carried this hint
    again = world.tell(Response("b", failure(pb.NOT_LEADER), send.attempt))
    assert again is not None and again.address == "c"
    world.tell(Response("c", COMMITTED, again.attempt))
    assert world.result is COMMITTED


def test_without_a_known_leader_each_replica_is_tried() -> None:
    world = FlowDriver()
    world.table.reset_leader()
    requested = []
    send = world.start(world.lead())
    for _ in range(3):
        assert send is not None
        requested.append(send.address)
        world.tell(Response(send.address, failure(pb.NOT_LEADER), send.attempt))
        send = world.wake_until_sent()
    assert sorted(requested) == ["a", "b", "c"]


@pytest.mark.parametrize(
    "reason", [pb.LEADERSHIP_LOST, pb.STOPPING, pb.INTERNAL, pb.UNKNOWN_VOTE, pb.LEASE_EXPIRED]
)
def test_a_finish_with_unknown_outcome_is_retried_as_a_commit(reason: int) -> None:
    world = FlowDriver()
    first = world.start(world.lead(FINISH, make_retry=lambda: COMMIT, start_at="a", committing=True))
    assert first is not None and (first.address, first.call) == ("a", FINISH)
    again = world.tell(Response("a", failure(reason), first.attempt)) or world.wake_until_sent()
    assert again.call is COMMIT


def test_a_finish_after_lease_expiry_changed_nothing() -> None:
    """If the following Commit reaches no leader in time, the transaction has definitely failed."""
    world = FlowDriver("a")
    first = world.start(world.lead(FINISH, make_retry=lambda: COMMIT, start_at="a", committing=True))
    assert first is not None and first.call is FINISH
    again = world.tell(Response("a", failure(pb.LEASE_EXPIRED), first.attempt))
    assert again is not None and (again.address, again.call) == ("a", COMMIT)
    world.table.replicas["a"].connected = False
    world.tell(StreamLost("a", again.attempt, sent=False))
    with pytest.raises(ClientDisconnected) as caught:
        for _ in range(1000):
            world.tell(Signal.TIMEOUT)
    assert not isinstance(caught.value, CommitOutcomeUnknown)


def test_a_finish_goes_to_the_vote_holder_or_becomes_a_commit() -> None:
    world = FlowDriver(leader=2)
    send = world.start(world.lead(FINISH, make_retry=lambda: COMMIT, start_at="a", committing=True))
    assert send is not None and (send.address, send.call) == ("a", FINISH)
    world.table.replicas["a"].connected = False
    send = world.start(world.lead(FINISH, make_retry=lambda: COMMIT, start_at="a", committing=True))
    assert send is not None and (send.address, send.call) == ("b", COMMIT)


def test_late_responses_to_earlier_attempts_are_ignored_unless_committed() -> None:
    world = FlowDriver()
    first = world.start(world.lead(FINISH, make_retry=lambda: COMMIT, start_at="a", committing=True))
    assert first is not None
    world.table.update_leader(pb.Leader(term=2, node_id=2, address="b"))
    second = world.tell(Signal.TOPOLOGY_CHANGED)
    assert second is not None and (second.address, second.call) == ("b", COMMIT)
    assert world.tell(Response("a", failure(pb.LEASE_EXPIRED), first.attempt)) is None
    assert world.tell(StreamLost("a", first.attempt)) is None
    assert world.result is None
    world.tell(Response("a", COMMITTED, first.attempt))
    assert world.result is COMMITTED


def test_a_late_confirmation_ends_the_pause_before_a_retry() -> None:
    world = FlowDriver()
    world.start(world.lead(committing=True))
    assert world.tell(Response("a", failure(pb.BUSY), 1)) is None
    assert world.tell(Response("a", COMMITTED, 1)) is None
    assert world.result is COMMITTED


def test_a_client_with_another_site_retries_at_a_steady_pace_until_a_promotion() -> None:
    world = FlowDriver()
    world.context = world.context._replace(has_other_site=True)
    send, times = world.start(world.lead(committing=True)), []
    with pytest.raises(ClusterError) as raised:
        while send is not None:
            times.append(world.now)
            send = (
                world.tell(Response(send.address, failure(pb.READ_ONLY), send.attempt)) or world.wake_until_sent()
            )
    assert not isinstance(raised.value, CommitOutcomeUnknown)
    assert {later - earlier for earlier, later in itertools.pairwise(times)} == {READ_ONLY_RETRY_SECONDS}
    assert (world.now - times[-1], world.now) == (3 * READ_ONLY_RETRY_SECONDS, 105)


def test_a_report_of_no_leader_does_not_end_the_wait_for_the_old_leader() -> None:
    world = FlowDriver()
    world.start(world.lead(committing=True))
    world.table.update_leader(pb.Leader(term=2, node_id=0))
    assert world.tell(Signal.TOPOLOGY_CHANGED) is None
    world.tell(Response("a", COMMITTED, 1))
    assert world.result is COMMITTED


def test_the_outcome_is_unknown_only_if_the_commit_was_sent() -> None:
    world = FlowDriver()
    world.start(world.lead(committing=True))
    with pytest.raises(CommitOutcomeUnknown):
        for _ in range(1000):
            world.tell(Signal.TIMEOUT)
    world = FlowDriver()
    for replica in world.table.replicas.values():
        replica.connected = False
    world.start(world.lead(committing=True))
    with pytest.raises(ClientDisconnected) as caught:
        for _ in range(1000):
            world.tell(Signal.TIMEOUT)
    assert not isinstance(caught.value, CommitOutcomeUnknown)


@pytest.mark.parametrize(("milliseconds", "requested"), [(4949, 2), (4951, 1), (6000, 1)])
def test_a_rejection_just_before_the_deadline_is_reported(milliseconds: int, requested: int) -> None:
    world = FlowDriver()
    flow = leader_flow(world.with_random(FixedRandom()), COMMIT, 5, committing=True)
    assert world.start(flow) is not None
    full = pb.Failure(reason=pb.STORAGE_FULL, retry_after_ms=milliseconds)
    sent = [world.tell(Response("a", pb.Event(failure=full), 1))]
    with pytest.raises(StorageFull if requested == 1 else CommitOutcomeUnknown):
        while True:
            sent.append(world.tell(Signal.TIMEOUT))
    assert 1 + len([each for each in sent if each is not None]) == requested


def test_a_definite_rejection_ends_a_commit() -> None:
    for reason in (pb.CONFLICT, pb.TOO_LARGE, pb.STALE_TID, pb.READ_ONLY):
        world = FlowDriver()
        world.start(world.lead(committing=True))
        refused = failure(reason)
        world.tell(Response("a", refused, 1))
        assert world.result is refused


def test_only_the_leader_can_reject_a_commit_permanently() -> None:
    """A deposed leader may not know that the transaction is committed, and may have lower limits than its
    successor.
    """
    world = FlowDriver()
    world.table.replicas["a"].connected = False  # the new leader, which may have committed the retried transaction
    assert world.start(world.lead(committing=True)).address == "b"
    assert world.tell(Response("b", failure(pb.TOO_LARGE), 1)) is None
    assert world.result is None
    world.table.replicas["a"].connected = True
    again = world.tell(Signal.TOPOLOGY_CHANGED)
    assert again.address == "a"
    world.tell(Response("a", pb.Event(committed=pb.Committed(tid=b"t" * 8)), again.attempt))
    assert world.result.committed.tid == b"t" * 8


def test_consecutive_reads_stick_to_one_replica_but_are_balanced_over_time() -> None:
    table = FlowDriver().table
    latest = Z64
    got: list[str] = []
    for number in range(9_600):
        if number % 50 == 0:  # the leader applies it first, the followers slightly later
            latest = number.to_bytes(8)
            table.replicas["a"].applied_tid = latest
        if number % 50 == 10:
            for replica in table.replicas.values():
                replica.applied_tid = latest
        reader = table.choose_sticky_reader(latest)
        assert reader is not None
        got.append(reader.address)
    changes = sum(one != other for one, other in itertools.pairwise(got))
    assert changes < 9_600 / 15
    assert all(2_900 < got.count(address) < 3_500 for address in "abc"), Counter(got)


def test_stale_leader_reports_are_ignored() -> None:
    table = ReplicaTable()
    assert table.update_leader(pb.Leader(term=3, node_id=1, address="a"))
    assert not table.update_leader(pb.Leader(term=2, node_id=2, address="b"))
    assert not table.update_leader(pb.Leader(term=3, node_id=0))
    assert not table.update_leader(pb.Leader(term=3, node_id=1, address="a"))
    assert not table.update_leader(pb.Leader(term=4, node_id=0))
    assert table.update_leader(pb.Leader(term=4, node_id=2, address="b"))


def test_backoff_grows_from_20_to_500_ms() -> None:
    backoff, rng = Backoff(), random.Random(1)
    pauses = [backoff.next(rng) for _ in range(10)]
    assert 0.01 <= pauses[0] <= 0.02
    assert all(0.25 <= pause <= 0.5 for pause in pauses[-4:])
    backoff.reset()
    assert backoff.next(rng) <= 0.02


def test_a_quota_refusal_does_not_decide_an_earlier_attempt() -> None:
    """A stalled node may still have the first request, and commit it as a later leader with more free space."""
    refusal = pb.Event(failure=pb.Failure(reason=pb.TOO_LARGE, over_quota=True))
    world = FlowDriver()
    world.start(world.lead(committing=True))
    world.tell(Response("a", refusal, 1))
    assert world.result is refusal

    world = FlowDriver()
    world.start(world.lead(committing=True))
    send = world.tell(StreamLost("a", attempt=1, sent=True))
    with pytest.raises(CommitOutcomeUnknown):
        while world.result is None:
            send = world.tell(Response(send.address, refusal, send.attempt) if send else Signal.TIMEOUT)
