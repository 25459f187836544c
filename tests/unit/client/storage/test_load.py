"""Where a load finds its revision, and what it reports otherwise. The cluster and the read-ahead are mocks."""

from __future__ import annotations

from contextlib import nullcontext
from unittest.mock import ANY, Mock, call

import pytest
import transaction
from BTrees.Length import Length
from BTrees.OOBTree import OOBTree
from raftstorage.client.cache import RecordCache
from raftstorage.client.cluster.snapshots.invalidations import InvalidationQueue
from raftstorage.client.cluster.timing import TransactionTimer
from raftstorage.client.errors import ClientDisconnected, RequestRefused
from raftstorage.client.storage import guards
from raftstorage.client.storage.errors import PackedAway
from raftstorage.client.storage.guards import ChangeInterrupted
from raftstorage.client.storage.read import load
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.tids import Z64, next_tid
from ZODB.POSException import POSKeyError, ReadConflictError, StateLoadError, StorageError

OID, OLDER, LAST, NEWER = (number.to_bytes(8) for number in (1, 5, 10, 20))
BEFORE, REMOTE = next_tid(LAST), pb.Record(data=b"remote", serial=OLDER)
MISSING, PACKED, INTERNAL = (
    RequestRefused(pb.Failure(reason=each)) for each in (pb.NO_SUCH_OBJECT, pb.PACKED, pb.INTERNAL)
)


@pytest.fixture
def loader(monkeypatch):
    ahead = Mock(
        expected=set(), scan_buffers=[], is_locked=Mock(return_value=False), load_buffered=Mock(return_value=None)
    )
    ahead.choose_as_of = lambda snapshot: snapshot
    monkeypatch.setattr(load, "ReadAhead", Mock(return_value=ahead))
    for name in ("veto_zodb_commit", "WarmStart", "SnapshotReader"):
        monkeypatch.setattr(load, name, Mock())
    cluster = Mock(local_node=None, is_embedded=False, invalidations=InvalidationQueue(), timer=TransactionTimer())
    cluster.invalidations.last, cluster.load.return_value = LAST, REMOTE
    return load.Loader(cluster, RecordCache(), 10, lambda: LAST, warm_start=True)


@pytest.mark.parametrize("is_expected", [False, True])
@pytest.mark.parametrize("source", ["node", "cache", "scan", "in flight", "remote"])
def test_a_load_uses_the_nearest_source(loader, source, is_expected):
    def store(*_):
        loader.cache.store(OID, source.encode(), OLDER, None, LAST)

    ahead = loader.read_ahead
    ahead.expected = {OID} if is_expected else set()
    if source == "node":
        loader.cluster.local_node = Mock(load=lambda oid, before: (b"node", OLDER, None))
    elif source == "scan":
        ahead.scan_buffers, ahead.load_buffered.return_value = [Mock()], (b"scan", OLDER, None)
    elif source == "in flight":
        ahead.wait_if_in_flight.side_effect = store
    elif source == "cache":
        store()
    found = "remote" if source == "in flight" and not is_expected else source
    assert loader.load_before(OID, BEFORE) == (found.encode(), OLDER, None)
    assert loader.cache.misses == (source != "cache") and loader.cache.has(OID, BEFORE) is (
        source not in ("node", "scan")
    )
    assert loader.warm_start.record_load.called is (source != "node")
    hits = [call(OID, found.encode(), BEFORE)] if is_expected and found in ("cache", "in flight") else []
    assert ahead.on_expected_hit.call_args_list == hits
    assert ahead.wait_if_in_flight.called is (is_expected and source in ("in flight", "remote"))
    assert ahead.on_fetched.called is loader.cluster.load.called is (found == "remote")
    assert not ahead.refresh_outdated.called
    is_plain_hit = source == "node" or (source == "cache" and not is_expected)
    assert ahead.is_locked.called is not is_plain_hit, "a finalizer can load while it interrupts the read-ahead"


@pytest.mark.parametrize("obstacle", ["", "disabled", "local node"])
def test_an_outdated_object_is_loaded_with_others_only_from_a_remote_node(loader, obstacle):
    ahead, cluster = loader.read_ahead, loader.cluster
    ahead.max_objects = 0 if obstacle == "disabled" else 10
    cluster.local_node = Mock(load=Mock(return_value=None)) if obstacle == "local node" else None
    loader.cache.store(OID, b"old", OID, OLDER, LAST)
    assert loader.load_before(OID, BEFORE)[0] == b"remote"
    assert ahead.refresh_outdated.called is ahead.on_fetched.called is (not obstacle)
    cluster.load.assert_called_once_with(
        OID, BEFORE, LAST, ANY, () if obstacle else ahead.choose_siblings().oids, 0
    )


@pytest.mark.parametrize(
    ("delivered", "before", "next_serial"), [(LAST, BEFORE, None), (NEWER, next_tid(NEWER), b"later...")]
)
def test_a_load_never_looks_past_the_delivered_invalidations(loader, delivered, before, next_serial):
    loader._latest_tid = lambda: delivered
    loader.cluster.load.return_value = pb.Record(data=b"data", serial=OLDER, next_serial=b"later...")
    assert loader.load_before(OID, next_tid(NEWER)) == (b"data", OLDER, next_serial)
    assert loader.cluster.load.call_args.args[:3] == (OID, before, delivered)


@pytest.mark.parametrize(
    ("oid", "before", "answers", "current", "error", "is_reported"),
    [
        (OID, BEFORE, [MISSING], None, POSKeyError, True),
        (OID, Z64, [MISSING], None, POSKeyError, True),
        (OID, LAST, [MISSING, MISSING], None, POSKeyError, True),
        (OID, LAST, [MISSING, pb.Record()], None, None, True),  # created later
        (OID, LAST, [MISSING, PACKED], pb.Event(), None, True),
        (OID, LAST, [PACKED], pb.Event(), None, True),
        (OID, LAST, [PACKED], MISSING, PackedAway, False),
        (OID, LAST, [INTERNAL], None, StorageError, True),
        (OID, LAST, [ClientDisconnected()], None, StorageError, True),
        (Z64, LAST, [pb.Record()], None, POSKeyError, False),
    ],
)
def test_a_load_without_a_revision_says_why(loader, oid, before, answers, current, error, is_reported):
    loader.cluster.load.side_effect, loader.cluster.read.side_effect = answers, [current]
    with pytest.raises(error) if error else nullcontext() as raised:
        assert loader.load_before(oid, before) is None
    assert loader.cluster.load.call_count == len(answers)
    assert load.veto_zodb_commit.call_args_list == [call(raised and raised.value)] * is_reported


@pytest.mark.parametrize("when", ["before", "during"])
def test_a_rollback_fails_a_load_of_a_discarded_snapshot(loader, when):
    def roll_back(*_):
        loader.cluster.invalidations.record_rollback(OLDER)
        return REMOTE

    loader.cluster.load.side_effect = roll_back
    if when == "before":
        loader.cache.store(OID, b"discarded", LAST, None, LAST)
        roll_back()
    with pytest.raises(ReadConflictError):
        loader.load_before(OID, BEFORE)
    token = guards.historical_read.set(BEFORE)
    try:
        assert loader.load_before(OID, BEFORE)
    finally:
        guards.historical_read.reset(token)


@pytest.mark.parametrize(
    ("answer", "current", "expected"),
    [
        (REMOTE, None, (b"remote", OLDER, None)),
        (MISSING, None, (None, OLDER, None)),
        (pb.Record(), None, (None, Z64, None)),
        (PACKED, pb.Event(), ReadConflictError),
        (PACKED, MISSING, PackedAway),
    ],
)
def test_load_at_distinguishes_deleted_later_and_packed_objects(loader, answer, current, expected):
    loader.cluster.load.side_effect, loader.cluster.read.side_effect = [answer] * 2, [current]
    load.SnapshotReader().load_before.return_value = {OID: Mock(serial=OLDER)}
    with nullcontext() if isinstance(expected, tuple) else pytest.raises(expected):
        assert loader.load_at(OID, LAST) == expected


@pytest.mark.parametrize(("local", "expected"), [(None, b"remote"), (OLDER, b"remote"), (NEWER, b"local")])
def test_only_the_exact_serial_is_taken_from_a_local_node(loader, local, expected):
    loader.cluster.local_node = Mock(load=lambda oid, before: local and (b"local", local, None))
    loader.cluster.read.return_value = pb.Event(record=REMOTE)
    assert loader.load_serial(OID, NEWER) == expected
    assert loader.cluster.read.call_args_list == [call(ANY, LAST)] * (expected == b"remote")
    loader.cache.store(OID, b"cached", NEWER, None, NEWER)
    assert loader.load_serial(OID, NEWER) == b"cached"


@pytest.mark.parametrize("state", ["remote", "local", "rolled back"])
def test_batches_are_loaded_locally_or_prefetched_remotely(loader, state):
    if state != "remote":
        loader.cluster.local_node = Mock(load_many=lambda oids, before: dict.fromkeys(oids, before))
    if state == "rolled back":
        loader.cluster.invalidations.record_rollback(OLDER)
    found = loader.load_many_local([OID], BEFORE if state == "rolled back" else NEWER)
    assert found == ({OID: BEFORE} if state == "local" else {}) and loader.cache.misses == len(found)
    loader.cache.store(OID, b"cached", OLDER, None, LAST)
    loader.prefetch([OID, None, b"short", OLDER], NEWER)
    requests = [(list(each.args[0]), each.args[1]) for each in loader.read_ahead.prefetch.call_args_list]
    assert requests == [([OLDER], BEFORE)] * (state == "remote")


# ---- guards ----


@pytest.mark.parametrize(
    ("error", "anywhere", "in_tree"),
    [
        (None, True, True),
        (PackedAway(oid=OID), True, True),
        (StorageError(), True, True),
        (POSKeyError(OID), False, False),
        (StateLoadError(), False, True),
        (KeyboardInterrupt(), False, True),
    ],
)
@pytest.mark.parametrize("has_changes", [False, True, None])
def test_a_failed_load_vetoes_a_zodb_commit_that_may_be_incomplete(
    monkeypatch, error, anywhere, in_tree, has_changes
):
    for obj, interrupts in ((Length(), anywhere), (OOBTree(), in_tree)):
        obj._p_oid, manager = OID, transaction.TransactionManager()
        connection = Mock(transaction_manager=manager, _needs_to_join=not has_changes)
        if has_changes is None:
            del connection._needs_to_join
        ours, foreign = (Mock(_p_jar=jar, _p_changed=False) for jar in (connection, None))
        found = Mock(obj=obj, __iter__=Mock(return_value=iter((connection, obj))))
        stack = Mock(
            find_load=Mock(return_value=found), find_changing_containers=Mock(return_value=[ours, foreign])
        )
        monkeypatch.setattr(guards, "stack", stack)
        guards.veto_zodb_commit(error)
        is_vetoed = interrupts and has_changes is not False
        assert (ours._p_changed, foreign._p_changed) == (interrupts, False)
        with (
            pytest.raises(ChangeInterrupted, match="retry it: " if error else "retry it$")
            if is_vetoed
            else nullcontext()
        ):
            manager.savepoint()
        manager.abort()
        assert connection.cacheMinimize.called is is_vetoed


@pytest.mark.parametrize("status", ["Active", "Doomed", "Committing"])
def test_a_veto_joins_only_an_open_transaction(status):
    current = Mock(status=status, _resources=(joined := []), join=joined.append)
    guards.veto_later_changes(current, OSError(), "object")
    assert not guards.is_vetoed(current)
    for _ in range(2):
        guards.veto_commit(current, None, "object", Mock())
    assert [each.sortKey() for each in joined] == ([] if status == "Committing" else ["", ""])


@pytest.mark.parametrize("is_lagging", [False, True])
def test_a_replica_with_the_snapshot_answers_a_historical_load_which_is_then_not_cached(loader, is_lagging):
    def mock_load(oid, before, at_least, lower, *_):
        assert at_least == LAST and (not is_lagging or lower(oid, at_least) == OLDER)
        return REMOTE

    loader.cache.start(LAST)
    loader.read_ahead.choose_as_of = lambda snapshot: LAST
    loader.cluster.load.side_effect = mock_load
    assert loader.load_before(OID, next_tid(OLDER))[0] == b"remote"
    assert loader.cache.has(OID, BEFORE) is not is_lagging
