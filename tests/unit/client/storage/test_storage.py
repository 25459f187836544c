"""ClientStorage against the fake cluster: invalidation order, failover, exactly-once commits, and conflicts."""

from __future__ import annotations

import math
import threading
from typing import Any

import pytest
import ZODB.POSException as E
from persistent import Persistent
from prometheus_client import CollectorRegistry
from raftstorage import client as rc
from raftstorage.client import ClientStorage
from raftstorage.client.cluster import Call
from raftstorage.client.cluster.loop import run_in_loop
from raftstorage.client.routing import balancer
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.tids import next_tid
from ZODB.Connection import TransactionMetaData
from ZODB.tests.StorageTestBase import zodb_pickle, zodb_unpickle
from ZODB.utils import load_current, maxtid

from tests.support import commits

Z64 = b"\0" * 8


class Counter(Persistent):
    def __init__(self, value: int = 0) -> None:
        self.value = value

    def _p_resolveConflict(self, old: Any, committed: Any, new: Any) -> Any:
        new["value"] += committed["value"] - old["value"]
        return new


def begin(storage: Any, oid: bytes, serial: bytes, data: bytes) -> TransactionMetaData:
    transaction = TransactionMetaData()
    storage.tpc_begin(transaction)
    storage.store(oid, serial, data, "", transaction)
    return transaction


def commit(
    storage: Any, oid: bytes, serial: bytes = Z64, data: bytes = b"data", func: Any = lambda tid: None
) -> bytes:
    return commits.commit(storage, {oid: (serial, data)}, on_finish=func)


class Wrapper:
    """A stand-in for ZODB.DB that records each invalidation, together with `lastTransaction()` at that moment."""

    def __init__(self, storage: Any) -> None:
        self.invalidations: list[tuple[bytes, list[bytes], bytes]] = []
        self.storage = storage
        self.transform_record_data = self.untransform_record_data = lambda data: data
        storage.registerDB(self)

    def invalidate(self, tid: bytes, oids: Any) -> None:
        self.invalidations.append((tid, list(oids), self.storage.cluster.invalidations.last))


def metric(registry: CollectorRegistry, name: str, **labels: str) -> float:
    return registry.get_sample_value(f"raftstorage_client_{name}", {"storage": "test", **labels}) or 0.0


def test_commit_and_load(mock_cluster: Any, storage: Any, registry: CollectorRegistry) -> None:
    oid = storage.new_oid()
    first = commit(storage, oid, data=b"one")
    second = commit(storage, oid, first, b"two")
    assert storage.lastTransaction() == second
    assert storage.loadBefore(oid, maxtid) == (b"two", second, None)
    assert storage.loadBefore(oid, second) == (b"one", first, second)
    assert storage.loadBefore(oid, first) is None
    assert storage.loadSerial(oid, first) == b"one"
    assert [h["tid"] for h in storage.history(oid, 5)] == [second, first]
    with pytest.raises(E.POSKeyError):
        storage.loadBefore(b"\0" * 7 + b"\xee", maxtid)
    with pytest.raises(KeyError):
        storage.history(b"\0" * 7 + b"\xee")
    assert metric(registry, "commits_total") == 2
    assert metric(registry, "leader") == 1


def test_reads_go_to_all_nodes(mock_cluster: Any, storage: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(balancer, "SLOW_MARGIN_SECONDS", math.inf)  # a slow read would reduce its node's share
    tid = commit(storage, b"\0" * 7 + b"\1")
    storage.cluster.invalidations.wait_for(tid, 60)
    for _ in range(120):
        storage.load(b"\0" * 7 + b"\1")
    served = [node.served["load_before"] for node in mock_cluster.nodes.values()]
    assert min(served) >= 20


def test_invalidations_are_delivered_before_the_last_tid_advances(mock_cluster: Any, storage: Any) -> None:
    wrapper = Wrapper(storage)
    oid = b"\0" * 7 + b"\1"
    tids = [mock_cluster.commit_elsewhere(oid) for _ in range(5)]
    storage.cluster.invalidations.wait_for(tids[-1], 60)
    assert [tid for tid, _, _ in wrapper.invalidations] == tids
    assert all(last < tid for tid, _, last in wrapper.invalidations)
    assert storage.lastTransaction() == tids[-1]


def test_loads_are_never_newer_than_the_delivered_invalidations(mock_cluster: Any, storage: Any) -> None:
    oid = b"\0" * 7 + b"\1"
    seen = mock_cluster.commit_elsewhere(oid, data=b"seen")
    storage.cluster.invalidations.wait_for(seen, 60)

    def hold() -> None:
        for node in mock_cluster.nodes.values():
            node.held = []

    run_in_loop(hold)
    unseen = mock_cluster.commit_elsewhere(oid, data=b"unseen")
    assert storage.loadBefore(oid, maxtid) == (b"seen", seen, None)
    run_in_loop(lambda: mock_cluster.nodes[3].release_held())
    storage.cluster.invalidations.wait_for(unseen, 60)
    assert storage.loadBefore(oid, maxtid) == (b"unseen", unseen, None)


def test_own_commit_is_invisible_until_its_callback_returns(mock_cluster: Any, storage: Any) -> None:
    wrapper = Wrapper(storage)
    oid = b"\0" * 7 + b"\1"
    first = commit(storage, oid)
    inside, resume = threading.Event(), threading.Event()
    found: dict[str, Any] = {}

    def callback(tid: bytes) -> None:
        found["feed"] = storage.cluster.invalidations.last
        inside.set()
        resume.wait(60)

    writer = threading.Thread(target=lambda: found.update(tid=commit(storage, oid, first, b"two", callback)))
    writer.start()
    assert inside.wait(60)

    def read_state() -> None:
        found["load"] = load_current(storage, oid)[1]
        found["last"] = storage.lastTransaction()

    reader = threading.Thread(target=read_state)
    reader.start()
    reader.join(0.2)
    assert reader.is_alive()
    assert found["feed"] == first
    resume.set()
    writer.join(60)
    reader.join(60)
    assert found["load"] == found["last"] == found["tid"]
    assert wrapper.invalidations == []  # the client's own commits are reported only through the callback


def test_other_commits_are_delivered_while_one_is_being_finished(
    mock_cluster: Any, storage: Any, wait_for: Any
) -> None:
    """Only the transaction's own invalidation waits for the response to Finish."""
    wrapper = Wrapper(storage)
    transaction = begin(storage, b"\0" * 7 + b"\1", Z64, b"mine")
    storage.tpc_vote(transaction)

    def silence() -> None:
        mock_cluster.nodes[1].silent = True

    run_in_loop(silence)
    finished: dict[str, bytes] = {}
    thread = threading.Thread(target=lambda: finished.update(tid=storage.tpc_finish(transaction)))
    thread.start()
    wait_for(lambda: mock_cluster.nodes[1].served["finish"], "the leader to receive the Finish")
    other = mock_cluster.commit_elsewhere(b"\0" * 7 + b"\2")
    storage.cluster.invalidations.wait_for(other, 60)
    assert [tid for tid, _, _ in wrapper.invalidations] == [other]
    mock_cluster.lead(2)
    thread.join(60)
    assert finished["tid"] > other
    assert storage.lastTransaction() == finished["tid"]


@pytest.mark.parametrize("fault", ["lose_response_to", "lose_request"])
@pytest.mark.parametrize("failover", [False, True])
def test_lost_finish_is_retried_and_commits_once(
    mock_cluster: Any, storage: Any, registry: CollectorRegistry, fault: str, failover: bool
) -> None:
    oid = b"\0" * 7 + b"\1"
    transaction = begin(storage, oid, Z64, b"once")
    storage.tpc_vote(transaction)
    setattr(mock_cluster.nodes[1], fault, "finish")
    callback_tids: list[bytes] = []

    def start_election() -> None:
        mock_cluster.leader = 0
        threading.Timer(0.3, mock_cluster.lead, (2,)).start()

    if failover:  # the retry first finds no leader, and then a different one
        mock_cluster.nodes[1].on_loss = start_election
    tid = storage.tpc_finish(transaction, callback_tids.append)
    assert callback_tids == [tid]
    assert [t for t, _ in mock_cluster.records[oid]] == [tid]
    assert storage.lastTransaction() == tid
    assert metric(registry, "commits_total") == 1
    assert metric(registry, "retries_total", call="finish") >= 1
    assert metric(registry, "disconnects_total") == 1


def test_client_switches_from_a_silent_leader_to_the_new_one(mock_cluster: Any, storage: Any) -> None:
    run_in_loop(lambda: setattr(mock_cluster.nodes[1], "silent", True))
    threading.Timer(0.2, mock_cluster.lead, (3,)).start()
    tid = commit(storage, b"\0" * 7 + b"\1")
    assert mock_cluster.last == tid
    assert mock_cluster.nodes[3].served["vote"] == 1


def test_commit_without_a_response_has_an_unknown_outcome(mock_cluster: Any, registry: Any) -> None:
    storage = ClientStorage(
        mock_cluster.addresses, commit_timeout=0.5, wait_timeout=5, cache_size=0, registry=registry, name="test"
    )
    oid = b"\0" * 7 + b"\1"
    transaction = begin(storage, oid, Z64, b"data")
    storage.tpc_vote(transaction)
    mock_cluster.nodes[1].lose_response_to = "finish"
    run_in_loop(lambda: mock_cluster.fail_next["commit"].extend([pb.LEADERSHIP_LOST] * 100))
    with pytest.raises(rc.CommitOutcomeUnknown) as caught:
        storage.tpc_finish(transaction)
    assert isinstance(caught.value, E.StorageError)
    run_in_loop(mock_cluster.fail_next.clear)
    storage.cluster.commit_timeout = 60.0
    assert storage.commit_outcome(caught.value) == mock_cluster.last
    assert len(mock_cluster.records[oid]) == 1
    commit(storage, oid, mock_cluster.last)  # the storage is still usable
    storage.close()


def test_expired_lease_is_harmless_without_a_competing_commit(mock_cluster: Any, storage: Any) -> None:
    """A lease can expire when another database in the same transaction is slow to vote."""
    oid = b"\0" * 7 + b"\1"
    transaction = begin(storage, oid, Z64, b"data")
    storage.tpc_vote(transaction)
    mock_cluster.fail_next["finish"].append(pb.LEASE_EXPIRED)
    tid = storage.tpc_finish(transaction)
    assert (mock_cluster.last, storage.load(oid)) == (tid, (b"data", tid))
    assert mock_cluster.nodes[1].served["commit"] == 1 and len(mock_cluster.log) == 1


def test_expired_lease_conflicts_with_a_competing_commit(mock_cluster: Any, storage: Any) -> None:
    oid = b"\0" * 7 + b"\1"
    transaction = begin(storage, oid, Z64, b"data")
    storage.tpc_vote(transaction)
    first = mock_cluster.commit_elsewhere(oid)
    mock_cluster.fail_next["finish"].append(pb.LEASE_EXPIRED)
    with pytest.raises(E.ConflictError) as caught:
        storage.tpc_finish(transaction)
    assert (caught.value.oid, caught.value.serials) == (oid, (first, Z64))
    storage.tpc_abort(transaction)
    assert len(mock_cluster.log) == 1
    commit(storage, oid, first)


def test_conflicts_are_resolved_and_reported(mock_cluster: Any, storage: Any, registry: CollectorRegistry) -> None:
    Wrapper(storage)
    oid = storage.new_oid()
    first = commit(storage, oid, data=zodb_pickle(Counter(1)))
    second = commit(storage, oid, first, zodb_pickle(Counter(3)))
    transaction = begin(storage, oid, first, zodb_pickle(Counter(11)))
    assert storage.tpc_vote(transaction) == [oid]
    third = storage.tpc_finish(transaction)
    assert third > second
    assert zodb_unpickle(storage.load(oid)[0]).value == 13
    assert metric(registry, "conflicts_total", kind="resolved") == 1


def test_unresolved_conflicts(mock_cluster: Any, storage: Any, registry: CollectorRegistry) -> None:
    oid = storage.new_oid()
    first = commit(storage, oid, data=zodb_pickle(Counter.__base__()))
    second = commit(storage, oid, first, zodb_pickle(Counter.__base__()))
    with pytest.raises(E.ConflictError) as caught:
        commit(storage, oid, first, zodb_pickle(Counter.__base__()))
    assert (caught.value.oid, caught.value.serials) == (oid, (second, first))
    assert caught.value.class_name == "persistent.Persistent"
    transaction = begin(storage, storage.new_oid(), Z64, b"x")
    storage.checkCurrentSerialInTransaction(oid, first, transaction)
    with pytest.raises(E.ReadConflictError) as stale:
        storage.tpc_vote(transaction)
    storage.tpc_abort(transaction)
    assert (stale.value.oid, stale.value.serials) == (oid, (second, first))
    assert metric(registry, "conflicts_total", kind="write") == 1
    assert metric(registry, "conflicts_total", kind="read") == 1


def test_a_new_stream_resumes_where_the_client_is(mock_cluster: Any, storage: Any) -> None:
    wrapper = Wrapper(storage)
    oid = b"\0" * 7 + b"\1"
    first = mock_cluster.commit_elsewhere(oid)
    storage.cluster.invalidations.wait_for(first, 60)
    mock_cluster.stop()
    missed = [mock_cluster.commit_elsewhere(oid), mock_cluster.commit_elsewhere(oid)]
    with pytest.raises(rc.ClientDisconnected):
        storage.cluster.wait_timeout = 0.2
        storage.load(oid)
    storage.cluster.wait_timeout = 10.0
    mock_cluster.restart(2)
    storage.cluster.invalidations.wait_for(missed[-1], 10)
    assert [tid for tid, _, _ in wrapper.invalidations] == [first, *missed]


def test_reads_skip_silent_and_lagging_replicas(mock_cluster: Any, storage: Any) -> None:
    tid = commit(storage, b"\0" * 7 + b"\1")
    run_in_loop(lambda: setattr(mock_cluster.nodes[2], "silent", True))
    run_in_loop(lambda: setattr(mock_cluster.nodes[3], "lagging", True))
    for _ in range(5):
        assert storage.load(b"\0" * 7 + b"\1")[1] == tid


def test_reads_without_a_leader(
    mock_cluster: Any, registry: CollectorRegistry, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftstorage.client.cluster.opening.QUORUM_TIMEOUT_SECONDS", 0.3)
    tid = mock_cluster.commit_elsewhere(b"\0" * 7 + b"\1")
    run_in_loop(lambda: setattr(mock_cluster, "leader", 0))
    mock_cluster.stop(1, 2)
    storage = ClientStorage(mock_cluster.addresses, cache_size=0, registry=registry, wait_timeout=5)
    assert storage.lastTransaction() == tid
    assert storage.load(b"\0" * 7 + b"\1") == (b"elsewhere", tid)
    storage.close()


def test_members_are_discovered(mock_cluster: Any, registry: CollectorRegistry) -> None:
    storage = ClientStorage(mock_cluster.nodes[2].address, cache_size=0, registry=registry, wait_timeout=5)
    commit(storage, b"\0" * 7 + b"\1")
    mock_cluster.stop(2)
    mock_cluster.lead(3)
    commit(storage, b"\0" * 7 + b"\2")
    storage.close()
    mock_cluster.restart(2)


def test_linearizable_sync_sees_what_was_committed(mock_cluster: Any, registry: CollectorRegistry) -> None:
    storage = ClientStorage(
        mock_cluster.addresses, cache_size=0, registry=registry, consistency="linearizable", wait_timeout=5
    )
    tid = mock_cluster.commit_elsewhere(b"\0" * 7 + b"\1")
    storage.sync()
    assert storage.lastTransaction() == tid
    storage.close()


def test_iteration_is_a_snapshot_in_pages(mock_cluster: Any, storage: Any) -> None:
    tids = [mock_cluster.commit_elsewhere(bytes(7) + bytes([n])) for n in range(1, 6)]
    storage.cluster.invalidations.wait_for(tids[-1], 60)
    iterator = storage.iterator()
    mock_cluster.commit_elsewhere(b"\0" * 7 + b"\7")
    found = list(iterator)
    assert [t.tid for t in found] == tids
    assert [r.data for t in found for r in t] == [b"elsewhere"] * 5
    assert [r.oid for r in found[0]] == [r.oid for r in found[0]]
    assert [t.tid for t in storage.iterator(tids[1], tids[2])] == tids[1:3]
    assert list(iterator) == []


def test_restoring_in_bulk_survives_failovers(
    mock_cluster: Any, storage: Any, registry: CollectorRegistry
) -> None:
    from ZODB.MappingStorage import MappingStorage

    source = MappingStorage()
    tids = [commit(source, (n + 1).to_bytes(8), data=b"%d" % n) for n in range(200)]
    steps: list[int] = []

    def progress(transactions: int, volume: int) -> None:
        steps.append(transactions)
        if transactions == 20:
            mock_cluster.nodes[1].lose_response_to = "commit"
        if transactions == 90:
            mock_cluster.lead(2)

    storage.copyTransactionsFrom(source, progress=progress)
    assert [t for t, _ in mock_cluster.log] == tids
    assert steps == list(range(1, 201))
    assert storage.lastTransaction() == tids[-1]
    storage.copyTransactionsFrom(source)  # repeating the restore changes nothing
    assert [t for t, _ in mock_cluster.log] == tids


def test_bulk_restore_sends_nothing_after_a_transaction_that_was_lost_with_its_stream(
    mock_cluster: Any, storage: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The client reconnects to the leader before the restoring thread has noticed the loss."""
    from raftstorage.client.cluster.streams.session import Connection
    from ZODB.MappingStorage import MappingStorage

    source = MappingStorage()
    tids = [commit(source, (n + 1).to_bytes(8), data=b"%d" % n) for n in range(10)]
    send, commits = Connection.send, iter(range(1000))

    def lose_the_fifth(self: Connection, call: Any, callback: Any) -> Any:
        return None if call.kind == "commit" and next(commits) == 4 else send(self, call, callback)

    monkeypatch.setattr(Connection, "send", lose_the_fifth)
    storage.copyTransactionsFrom(source)
    assert [t for t, _ in mock_cluster.log] == tids


def test_restore_keeps_the_tid(mock_cluster: Any, storage: Any) -> None:
    transaction = TransactionMetaData("u", "d", {"k": 1})
    tid = (5).to_bytes(8)
    storage.tpc_begin(transaction, tid, "p")
    storage.restore(b"\0" * 7 + b"\1", tid, b"data", "", None, transaction)
    storage.restore(b"\0" * 7 + b"\2", tid, None, "", None, transaction)
    storage.tpc_vote(transaction)
    assert storage.tpc_finish(transaction) == tid
    (found,) = storage.iterator()
    assert (found.user, found.description, found.extension, found.status) == (b"u", b"d", {"k": 1}, "p")
    assert [r.data for r in found] == [b"data", None]


@pytest.mark.parametrize("is_held", [False, True])
def test_conflict_on_a_direct_stream_waits_for_the_invalidation(
    storage: Any, monkeypatch: pytest.MonkeyPatch, is_held: bool
) -> None:
    """Otherwise the retry would begin at the old snapshot and hit the same conflict.

    It does not wait for another thread's commit of the same objects, which may be waiting for its merge lock.
    """
    feed, oid = storage.cluster.invalidations, b"\0" * 7 + b"\1"
    latest = next_tid(commit(storage, oid))
    conflict_reply = pb.Event(
        vote=pb.VoteReply(conflicts=[pb.Failure(reason=pb.CONFLICT, oid=oid, serial=latest)])
    )
    monkeypatch.setattr(storage.cluster._direct, "send", lambda *arguments: conflict_reply)
    seen: list[bytes] = []

    def vote() -> None:
        storage.cluster.commits.vote(Call("vote", pb.Vote(transaction_id=b"1" * 16)))
        seen.append(feed.latest)

    if is_held:
        feed.hold(b"2" * 16, [oid])
    voting = threading.Thread(target=vote)
    voting.start()
    voting.join(0.2)
    assert voting.is_alive()
    run_in_loop(lambda: feed.accept(latest, [oid]))
    voting.join(20)
    assert seen == [latest]
