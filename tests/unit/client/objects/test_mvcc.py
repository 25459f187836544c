"""What a connection's snapshot reads, and which changes it reports when it advances."""

from __future__ import annotations

from contextlib import closing
from unittest.mock import Mock

import pytest
from raftstorage.client import POSKeyError, ReadConflictError
from raftstorage.client.memory import MemoryStorage
from raftstorage.client.objects import mvcc
from raftstorage.client.objects.mvcc import SnapshotManager, current_serial
from raftstorage.proto.tids import Z64, next_tid
from ZODB.Connection import TransactionMetaData

ONE, TWO, MISSING = (number.to_bytes(8) for number in (1, 2, 3))


def write(snapshot, oid, data, serial=Z64):
    """Store `data` in a transaction of its own, or delete the object if that is None."""
    storage, transaction = snapshot.storage, TransactionMetaData()
    storage.tpc_begin(transaction)
    if data is None:
        storage.deleteObject(oid, serial, transaction)
    else:
        storage.store(oid, serial, data, "", transaction)
    storage.tpc_vote(transaction)
    return snapshot.finish(transaction, [oid])


@pytest.fixture
def manager():
    with closing(MemoryStorage()) as storage:
        yield SnapshotManager(storage, Mock())


@pytest.mark.parametrize(("limit", "changes"), [(2, {ONE, TWO}), (1, None)])
def test_a_snapshot_stays_fixed_until_it_advances(manager, monkeypatch, limit, changes):
    monkeypatch.setattr(mvcc, "MAX_PENDING_INVALIDATIONS", limit)
    writer, reader = manager.new_snapshot(), manager.new_snapshot()
    first = write(writer, ONE, b"old")
    assert reader.advance(False) == [ONE]
    second = write(writer, ONE, b"new", first)
    write(writer, TWO, b"later")
    assert reader.load(ONE) == (b"old", first)
    with pytest.raises(ReadConflictError):
        reader.load(TWO)
    found = reader.advance(False)
    assert (found and set(found)) == changes
    assert reader.load(ONE) == (b"new", second)
    assert reader.advance(False) == writer.advance(False) == ()
    manager.invalidateCache()
    assert reader.advance(False) is writer.advance(False) is None


def test_a_historical_snapshot_never_advances(manager):
    writer = manager.new_snapshot()
    first = write(writer, ONE, b"old")
    write(writer, ONE, b"new", first)
    write(writer, TWO, b"later")
    snapshot = manager.new_historical_snapshot(next_tid(first))
    assert snapshot.advance(True) == () and snapshot.load(ONE) == (b"old", first)
    with pytest.raises(POSKeyError) as raised:
        snapshot.load(TWO)
    assert "the object has no revision at" in raised.value.__notes__[0]


@pytest.mark.integration
def test_the_serial_of_a_deleted_object_is_the_tid_of_its_deletion(tmp_path, open_storage):
    snapshot = SnapshotManager(open_storage(f"embedded:{tmp_path}"), Mock()).new_snapshot()
    kept, deleted = write(snapshot, ONE, b"kept"), write(snapshot, TWO, None, write(snapshot, TWO, b"data"))
    snapshot.advance(True)
    assert [current_serial(snapshot, oid) for oid in (ONE, TWO, MISSING)] == [kept, deleted, Z64]


@pytest.mark.parametrize(
    ("seconds", "waited"), [(0, mvcc.MIN_WAIT_SECONDS), (0.01, 0.05), (9, mvcc.MAX_WAIT_SECONDS)]
)
@pytest.mark.parametrize(
    ("tid", "oids", "is_overtaken"), [(TWO, [ONE], True), (TWO, [TWO], False), (ONE, [ONE], False)]
)
def test_a_winner_waits_for_a_later_change_of_its_objects(seconds, waited, tid, oids, is_overtaken):
    def wait_for(is_done, timeout):
        backoff.record_commit(tid, oids, None)
        return is_done()

    backoff = mvcc.FairnessBackoff()
    backoff._overwritten = condition = Mock(wait_for=Mock(side_effect=wait_for))
    backoff.record_commit(ONE, [ONE], "winner")
    backoff.record_conflict()
    backoff.wait_for_contenders("winner", seconds)
    assert not condition.wait_for.called, "the commit came before any contention"
    backoff.waits_left = 1
    for _ in range(2):
        backoff.record_commit(ONE, [ONE], "winner")
        backoff.wait_for_contenders("winner", seconds)
    assert [each.args[1] for each in condition.wait_for.call_args_list] == [waited] * (2 if is_overtaken else 1)
    assert backoff.waits_left == (mvcc.MAX_FRUITLESS_WAITS if is_overtaken else 0) and not backoff._latest
    assert condition.notify_all.called is is_overtaken


@pytest.mark.parametrize("uses_reservations", [False, True])
def test_contention_enables_the_backoff_unless_the_leader_orders_the_retries(uses_reservations):
    backoff, found = mvcc.FairnessBackoff(count := Mock(), lambda: uses_reservations), []
    for count.return_value, committer in ((0, "me"), (1, None), (1, "me"), (1, "conflict"), (2, "me")):
        backoff.record_conflict() if committer == "conflict" else backoff.record_commit(ONE, [], committer)
        found.append(backoff.waits_left)
    assert found == ([0] * 5 if uses_reservations else [0, 0, 1, *[mvcc.MAX_FRUITLESS_WAITS] * 2])


def make_mock_manager(monkeypatch, *features):
    names = "has_cluster", "has_native_mvcc", "has_register_db", "has_prefetch", "has_sync", "has_batch_load"
    detected = Mock(**{name: name in features for name in names})
    monkeypatch.setattr(mvcc, "StorageFeatures", Mock(detect=lambda storage: detected))
    storage = Mock(lastTransaction=lambda: ONE, contended_commits=0)
    return SnapshotManager(storage, Mock()), storage


@pytest.mark.parametrize("sync", [False, True])
@pytest.mark.parametrize("features", [(), ("has_sync", "has_cluster", "has_register_db")])
def test_a_transaction_synchronizes_and_reserves_only_when_it_begins(monkeypatch, sync, features):
    monkeypatch.setattr(mvcc, "reserve_for_retry", reserve := Mock())
    manager, storage = make_mock_manager(monkeypatch, *features)
    snapshot = manager.new_snapshot()
    manager.notify_commit(TWO, [ONE])  # overtakes `lastTransaction`
    assert (snapshot.advance(sync), snapshot.advance(sync), snapshot.before) == ([ONE], (), next_tid(TWO))
    for method in (snapshot.check_valid, snapshot.end_transaction, snapshot.end_transaction, snapshot.release):
        method()
    calls = int(sync and bool(features))
    assert [each[0] for each in reserve.mock_calls] == ["", "().bind_to_contender", "().release"] * calls
    assert [each[0] for each in storage.method_calls] == ["registerDB"] * bool(features) + ["sync"] * 2 * calls
    assert snapshot.commit_one_phase(Mock(), []) is (storage.commit_one_phase() if features else None)


@pytest.mark.parametrize("method", ["finish", "commit_one_phase"])
def test_a_snapshot_includes_its_own_commit_even_if_the_storage_reports_an_earlier_tid(monkeypatch, method):
    manager, storage = make_mock_manager(monkeypatch, "has_cluster")
    storage.tpc_finish = storage.commit_one_phase = lambda transaction, callback: callback(TWO)
    writer, reader = manager.new_snapshot(), manager.new_snapshot()
    getattr(writer, method)(Mock(), [ONE])
    assert (writer.advance(False), reader.advance(False)) == ((), [ONE])
    assert storage.lastTransaction() < TWO < writer.before == reader.before


@pytest.mark.parametrize("then", ["nothing", "advance", "invalidation", "overflow"])
def test_records_that_were_read_ahead_are_used_once_and_only_in_their_snapshot(monkeypatch, then):
    monkeypatch.setattr(mvcc, "MAX_READ_AHEAD_RECORDS", 0 if then == "overflow" else 1)
    manager, storage = make_mock_manager(monkeypatch, "has_batch_load", "has_prefetch")
    storage.load_many_local = lambda oids, before: dict.fromkeys(oids, (b"ahead", ONE))
    storage.loadBefore.side_effect = lambda oid, before: (mvcc.invalidated_read.get(), ONE, None)
    snapshot = manager.new_snapshot()
    if then == "invalidation":
        manager.invalidateCache()
    for oid in (ONE, TWO):
        snapshot.read_ahead([oid])
    storage.prefetch.assert_called_with([TWO], snapshot.before)
    if then == "advance":
        snapshot.advance(False)
    loaded = then == "invalidation"  # the mock storage returns whether it knows of the invalidation
    assert [snapshot.load(ONE)[0] for _ in range(2)] == [b"ahead" if then == "nothing" else loaded, loaded]
    storage.loadBefore = snapshot._load = Mock(side_effect=POSKeyError(Z64))
    snapshot.check_valid()
    assert storage.loadBefore.called is loaded and not mvcc.invalidated_read.get()


def test_a_storage_with_native_mvcc_gets_an_instance_for_each_snapshot(monkeypatch):
    manager, storage = make_mock_manager(monkeypatch, "has_native_mvcc", "has_register_db", "has_prefetch")
    instance = storage.new_instance.return_value
    instance.poll_invalidations.side_effect, instance.load.return_value = [{ONE}, None], (b"data", ONE)
    snapshot = manager.new_snapshot()
    assert (snapshot.advance(True), snapshot.advance(False), snapshot.load(ONE)) == ([ONE], None, (b"data", ONE))
    assert snapshot.finish(Mock(), []) is instance.tpc_finish() and snapshot.commit_one_phase(Mock(), []) is None
    snapshot.prefetch([ONE])
    manager.new_historical_snapshot(ONE).read_ahead([TWO])
    snapshot.release()
    assert [each.args for each in instance.sync.call_args_list] == [(True,), (False,)]
    assert [each.args for each in instance.prefetch.call_args_list] == [([ONE],), ([TWO], ONE)]
    assert instance.release.called and not storage.registerDB.called


@pytest.mark.parametrize(("history", "serial"), [([{"tid": TWO}], TWO), (POSKeyError(ONE), Z64)])
def test_the_serial_of_a_deleted_object_in_another_storage_comes_from_its_history(monkeypatch, history, serial):
    _, storage = make_mock_manager(monkeypatch)
    storage.history.side_effect = [history]
    assert current_serial(Mock(snapshot=Mock(storage=storage), load=Mock(side_effect=KeyError)), ONE) == serial
    storage.history.assert_called_once_with(ONE, 1)
