"""When a leader dies, hangs or stops, acknowledged commits exist exactly once and no read is stale."""

from __future__ import annotations

import random
import threading
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import pytest
import ZODB
from raftstorage.proto import storage_pb2 as pb
from ZODB.Connection import TransactionMetaData
from ZODB.utils import maxtid, p64, z64

from tests.e2e.cluster.helpers import STABLE_ELECTION_TICKS

if TYPE_CHECKING:
    from raftstorage.ops.local import LocalCluster

#: Seconds that a client may take to find the new leader.
FAILOVER = 60


class Listener:
    """Replaces ZODB.DB, and records a storage's invalidations in order."""

    def __init__(self, storage: Any) -> None:
        self.seen: list[tuple[bytes, tuple[bytes, ...]]] = []
        self.resets = 0
        storage.registerDB(self)

    def invalidate(self, tid: bytes, oids: Any, version: str = "") -> None:
        self.seen.append((tid, tuple(sorted(oids))))

    def invalidateCache(self) -> None:
        self.resets += 1

    def references(self, record: bytes, oids: Any = None) -> list[bytes]:
        return []

    def transform_record_data(self, data: bytes) -> bytes:
        return data

    untransform_record_data = transform_record_data


@pytest.mark.quick
def test_an_application_continues_after_its_leader_is_killed(
    cluster: LocalCluster, open_storage: Callable[..., Any]
) -> None:
    db = ZODB.DB(open_storage(cluster.addresses))
    with db.transaction() as connection:
        connection.root()["notes"] = ["before"]
    dead = cluster.leader(timeout=FAILOVER)
    cluster.kill(dead)

    with db.transaction() as connection:
        connection.root()["notes"] = [*connection.root()["notes"], "after"]
    assert cluster.leader(timeout=FAILOVER) != dead

    cluster.start(dead)
    with ZODB.DB(open_storage(cluster.addresses, consistency="latest")).transaction() as connection:
        assert connection.root()["notes"] == ["before", "after"]


def test_latest_sees_the_last_commit_of_a_killed_leader(
    cluster: LocalCluster, open_storage: Callable[..., Any]
) -> None:
    """An idle reader gets its invalidations late. The followers apply the commit after the election."""
    writer, reader = (ZODB.DB(open_storage(cluster.addresses, consistency="latest")) for _ in range(2))
    dead = cluster.leader(timeout=30)
    for number in range(40):
        with writer.transaction() as connection:
            connection.root()["number"] = number
    cluster.kill(dead)

    with reader.transaction() as connection:
        assert connection.root()["number"] == 39
    cluster.start(dead)


def test_leader_killed_between_vote_and_finish(
    cluster: LocalCluster, open_storage: Callable[..., Any], notes_of: Callable[..., list[str]]
) -> None:
    storage = open_storage(cluster.addresses)
    oid = storage.new_oid()
    t = TransactionMetaData(description="voted")
    storage.tpc_begin(t)
    storage.store(oid, z64, b"survives", "", t)
    storage.tpc_vote(t)
    dead = cluster.leader(timeout=30)
    cluster.kill(dead)

    tid = storage.tpc_finish(t)

    assert storage.loadBefore(oid, maxtid) == (b"survives", tid, None)
    cluster.start(dead)
    assert notes_of(open_storage(cluster.addresses)) == ["voted"]


def test_leader_killed_while_finishing(
    cluster: LocalCluster,
    start_writers: Callable[..., Any],
    rng: random.Random,
) -> None:
    """Responses may be lost at any point of a commit, but each commit is applied exactly once."""
    with start_writers(3, cluster.addresses) as writers:
        for _ in range(4):
            writers.more(rng.randrange(5, 40))
            dead = cluster.leader(timeout=30)
            cluster.kill(dead)
            writers.more(3)
            cluster.start(dead)
        writers.stop()
    writers.check()


def test_terminated_leader_transfers_leadership(
    start_cluster: Callable[..., LocalCluster], start_writers: Callable[..., Any]
) -> None:
    cluster = start_cluster(election_ticks=STABLE_ELECTION_TICKS)
    with start_writers(2, cluster.addresses) as writers:
        for _ in range(3):
            writers.more(10)
            leader = cluster.leader(timeout=30)
            term = cluster.status(leader).term
            assert cluster.stop(leader) == 0
            # Without a transfer, there would be no leader until an election timeout has expired.
            new_leader = cluster.leader(timeout=1.0)
            assert cluster.status(new_leader).term == term + 1
            writers.more(3)
            cluster.start(leader)
        writers.stop()
    writers.check()


def test_paused_leader_gives_no_stale_response(
    cluster: LocalCluster,
    open_storage: Callable[..., Any],
    commit: Callable[..., bytes],
    raw: Callable[..., Any],
    wait_for: Callable[..., Any],
    notes_of: Callable[..., list[str]],
) -> None:
    storage = open_storage(cluster.addresses, wait_timeout=FAILOVER)
    oid, other = storage.new_oid(), storage.new_oid()
    first = commit(storage, {oid: (z64, b"old")}, "first")
    voter = open_storage(cluster.addresses, wait_timeout=FAILOVER)
    t = TransactionMetaData(description="voted before")
    voter.tpc_begin(t)
    voter.store(other, z64, b"other", "", t)
    voter.tpc_vote(t)
    hung = cluster.leader(timeout=30)
    session = raw(cluster.address(hung))

    cluster.pause(hung)
    # Send requests to the old leader before it knows that it was deposed.
    barrier = session.send(read_barrier=pb.ReadBarrier())
    stale = pb.Transaction(records=[pb.NewRecord(oid=oid, base_serial=first, data=b"stale")])
    late = session.send(commit=pb.Commit(transaction_id=b"l" * 16, transaction=stale.SerializeToString()))
    second = commit(storage, {oid: (first, b"new")}, "second")
    finished = voter.tpc_finish(t)
    cluster.resume(hung)

    event = barrier.get(timeout=FAILOVER)
    kind = event.WhichOneof("kind")
    if kind == "read_point":
        assert event.read_point.last_tid >= second
    else:
        assert event.failure.reason in (pb.NOT_LEADER, pb.LEADERSHIP_LOST, pb.LAGGING)
    event = late.get(timeout=FAILOVER)
    assert event.WhichOneof("kind") == "failure", event
    assert event.failure.reason in (pb.CONFLICT, pb.NOT_LEADER, pb.LEADERSHIP_LOST)
    last = max(second, finished)
    wait_for(lambda: cluster.status(hung).last_tid == last, "the resumed node to catch up")
    assert storage.loadBefore(oid, maxtid) == (b"new", second, None)
    assert voter.loadBefore(other, maxtid) == (b"other", finished, None)
    assert sorted(notes_of(storage)) == ["first", "second", "voted before"]


def test_finish_waits_for_the_paused_majority(
    cluster: LocalCluster, open_storage: Callable[..., Any], notes_of: Callable[..., list[str]]
) -> None:
    """Nothing is acknowledged without a majority. When it returns, the waiting commit is applied once."""
    storage = open_storage(cluster.addresses, wait_timeout=FAILOVER)
    oid = storage.new_oid()
    t = TransactionMetaData(description="waits")
    storage.tpc_begin(t)
    storage.store(oid, z64, b"data", "", t)
    storage.tpc_vote(t)
    leader = cluster.leader(timeout=30)
    followers = [i for i in range(3) if i != leader]
    for i in followers:
        cluster.pause(i)
    tids: list[bytes] = []
    finisher = threading.Thread(target=lambda: tids.append(storage.tpc_finish(t)))
    finisher.start()
    finisher.join(1.0)
    assert not tids
    for i in followers:
        cluster.resume(i)
    finisher.join(FAILOVER)
    assert tids
    assert storage.loadBefore(oid, maxtid) == (b"data", tids[0], None)
    assert notes_of(storage) == ["waits"]


@pytest.mark.parametrize("victim", ["leader", "each in turn"])
def test_invalidations_without_a_gap(
    cluster: LocalCluster,
    open_storage: Callable[..., Any],
    commit: Callable[..., bytes],
    wait_for: Callable[..., Any],
    victim: str,
) -> None:
    watcher = open_storage(cluster.addresses, wait_timeout=FAILOVER)
    listener = Listener(watcher)
    writer = open_storage(cluster.addresses, wait_timeout=FAILOVER)
    oids = [writer.new_oid() for _ in range(5)]
    serials = dict.fromkeys(oids, z64)
    expected = []

    def write(count: int) -> None:
        for n in range(count):
            oid = oids[n % 5]
            serials[oid] = commit(writer, {oid: (serials[oid], p64(n))})
            expected.append((serials[oid], (oid,)))

    write(10)
    for i in [cluster.leader(timeout=30)] * 2 if victim == "leader" else range(3):
        down = cluster.leader(timeout=30) if victim == "leader" else i
        cluster.kill(down)
        write(10)  # the watcher misses these while it reconnects
        cluster.start(down)
        cluster.leader(timeout=30)
        write(5)
    wait_for(lambda: watcher.lastTransaction() == expected[-1][0], "the last invalidation to arrive")
    assert listener.seen == expected
    assert listener.resets == 0


def test_invalidation_comes_before_its_data(
    cluster: LocalCluster,
    open_storage: Callable[..., Any],
    commit: Callable[..., bytes],
    wait_for: Callable[..., Any],
) -> None:
    """A load never returns a revision whose invalidation has not been delivered."""
    reader = open_storage(cluster.addresses)
    listener = Listener(reader)
    writer = open_storage(cluster.addresses)
    oid = writer.new_oid()
    serial = commit(writer, {oid: (z64, b"0")})
    wait_for(lambda: listener.seen, "the first invalidation")
    done = threading.Event()

    def write(serial: bytes) -> None:
        for n in range(1, 150):
            serial = commit(writer, {oid: (serial, b"%d" % n)})
        done.set()

    thread = threading.Thread(target=write, args=(serial,))
    thread.start()
    try:
        while thread.is_alive():
            _, found, _ = reader.loadBefore(oid, maxtid)
            assert found in {tid for tid, _ in list(listener.seen)}
            assert found <= reader.lastTransaction()
    finally:
        thread.join(FAILOVER)
    assert done.is_set()
