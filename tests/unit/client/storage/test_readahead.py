"""Read-ahead and prefetching save round trips, and never return stale or wrong data."""

from __future__ import annotations

import random
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
import transaction
import ZODB
from BTrees.OOBTree import OOBTree
from persistent import Persistent
from persistent.list import PersistentList
from raftstorage.client import ClientStorage, prefetch
from raftstorage.client.cluster import Cluster
from raftstorage.client.cluster.loop import run_in_loop
from raftstorage.client.cluster.streams.session import Connection
from raftstorage.client.routing import reads
from raftstorage.client.routing.balancer import ReplicaTable
from raftstorage.client.storage.errors import ClientDisconnected
from raftstorage.client.storage.read import readahead, referrers
from raftstorage.node.service.validation import MAX_LOAD_MANY_OIDS
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.tids import next_tid

from tests.support.in_process import Nodes

VALUES = 300


class Value(Persistent):
    """A small persistent object."""

    def __init__(self, number: int) -> None:
        self.number = number
        self.tag = b"\0\0\0\0\0\0\xff\x07"  # looks like a reference


@pytest.fixture
def filled(mock_cluster: Any) -> Any:
    """Store the values 0 to VALUES in a list and in a BTree, and one more object that tests change."""
    mock_cluster.max_record_bytes = mock_cluster.max_transaction_bytes = 1 << 20
    db = ZODB.DB(ClientStorage(mock_cluster.addresses))
    with db.transaction() as connection:
        root = connection.root()
        root["list"] = PersistentList(Value(number) for number in range(VALUES))
        root["tree"] = OOBTree({number: Value(number) for number in range(VALUES)})
    db.close()
    return mock_cluster


@pytest.fixture
def open_db(filled: Any, monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[..., ZODB.DB]]:
    """Return a function that opens a database with an empty cache and resets the request counts."""
    # otherwise a slow request would be hedged and counted twice
    monkeypatch.setattr(ReplicaTable, "hedge_delay", lambda *_: 10.0)
    # otherwise the objects of a slow batch would be loaded separately
    monkeypatch.setattr(readahead, "_BATCH_WAIT_SECONDS", 10.0)
    opened: list[ZODB.DB] = []

    def open_(**options: Any) -> ZODB.DB:
        opened.append(ZODB.DB(ClientStorage(filled.addresses, **options)))
        for node in filled.nodes.values():
            node.served.clear()
        return opened[-1]

    yield open_
    for db in opened:
        db.close()


def served(cluster: Any) -> Counter[str]:
    """Return the number of requests that all nodes have served, by kind."""
    return sum((Counter(node.served) for node in cluster.nodes.values()), Counter())


def numbers(values: Any) -> list[int]:
    return [value.number for value in values]


@pytest.mark.parametrize(
    ("name", "new", "round_trips"), [("list", True, 12), ("tree", True, 16), ("tree", False, 36)]
)
def test_scan_takes_few_round_trips(
    filled: Any, open_db: Callable[..., ZODB.DB], name: str, new: bool, round_trips: int
) -> None:
    filled.follows_references = new
    db = open_db()
    with db.transaction() as connection:
        values = connection.root()[name]
        assert numbers(values if name == "list" else values.values()) == list(range(VALUES))
    served_calls = served(filled)
    assert served_calls["load_before"] + served_calls["load_many"] <= round_trips
    stats = db.storage._loader.read_ahead.stats()
    assert stats.brought_used > VALUES * 0.9 and stats.brought < VALUES * 1.5


@pytest.mark.parametrize("overtaken", [False, True])
def test_objects_referenced_by_each_value_are_fetched_with_it(
    filled: Any, open_db: Callable[..., ZODB.DB], overtaken: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With `overtaken`, the application finds a batch's records in the cache before the loop reports the batch."""
    with open_db().transaction() as connection:
        for value in connection.root()["list"]:
            value.owner = Value(-value.number)
    if overtaken:
        keep, take, kept = readahead.store_in_cache, readahead.ReadAhead.on_expected_hit, threading.Event()

        def keep_with_delay(*arguments: Any, **options: Any) -> Any:
            result = keep(*arguments, **options)
            kept.set()
            threading.Event().wait(0.05)
            return result

        def take_late(self: readahead.ReadAhead, oid: bytes, data: bytes, before: bytes) -> None:
            batch_count = len(self._batches)
            kept.clear()
            take(self, oid, data, before)
            if len(self._batches) > batch_count:
                assert kept.wait(10.0)

        monkeypatch.setattr(readahead, "store_in_cache", keep_with_delay)
        monkeypatch.setattr(readahead.ReadAhead, "on_expected_hit", take_late)
    db = open_db()
    with db.transaction() as connection:
        for value in connection.root()["list"]:
            assert value.owner.number == -value.number
    served_calls = served(filled)
    assert served_calls["load_before"] + served_calls["load_many"] <= 20
    assert db.storage._loader.read_ahead.stats().brought < 3 * VALUES


def test_next_batch_is_requested_while_the_application_computes(
    open_db: Callable[..., ZODB.DB], monkeypatch: pytest.MonkeyPatch
) -> None:
    """A CPU-bound application holds the GIL, which the client's loop needs to send the request."""
    with open_db().transaction() as connection:
        connection.root()["list"] = PersistentList(Value(number) for number in range(4000))
    db = open_db()
    ahead, sent, send = db.storage._loader.read_ahead, Counter[str](), Connection.send

    def counted(self: Connection, call: Any, callback: Any) -> Any:
        sent[call.kind] += 1
        return send(self, call, callback)

    monkeypatch.setattr(Connection, "send", counted)
    was_sent: list[bool] = []
    with db.transaction() as connection:
        for value in connection.root()["list"]:
            batch_count, before, was_prefetched = (
                len(ahead._batches),
                sent["load_many"],
                value._p_oid in ahead.expected,
            )
            value._p_activate()
            if was_prefetched and len(ahead._batches) > batch_count:
                was_sent.append(sent["load_many"] > before)
    assert sum(was_sent) > 2, (
        "too few batches were sent ahead (the bound is low because the loop thread may lose the GIL)"
    )


@pytest.mark.parametrize("options", [{}, {"read_ahead": 5000}])
def test_long_scan_reaches_the_maximum_batch_size(
    filled: Any, open_db: Callable[..., ZODB.DB], options: dict[str, int]
) -> None:
    with open_db().transaction() as connection:
        connection.root()["list"] = PersistentList(Value(number) for number in range(4000))
    db = open_db(**options)
    with db.transaction() as connection:
        assert numbers(connection.root()["list"]) == list(range(4000))
    assert max(len(batch.requested) for batch in db.storage._loader.read_ahead._batches) == MAX_LOAD_MANY_OIDS


LONG = 6000


@pytest.fixture
def same_host_db(open_db: Callable[..., ZODB.DB], monkeypatch: pytest.MonkeyPatch) -> ZODB.DB:
    """A database with a BTree of LONG values, whose nodes are treated as being on the same host."""
    with open_db().transaction() as connection:
        connection.root()["tree"] = OOBTree({number: Value(number) for number in range(LONG)})
    monkeypatch.setattr(Cluster, "is_embedded", True)
    return open_db()


def test_long_same_host_scan_is_cached_when_repeated(filled: Any, same_host_db: ZODB.DB) -> None:
    def walk() -> int:
        """Scan the tree, and return the number of cached records afterwards."""
        same_host_db.cacheMinimize()
        with same_host_db.transaction() as connection:
            assert numbers(connection.root()["tree"].values()) == list(range(LONG))
        return int(same_host_db.storage.cache.statistics().entries)

    assert walk() < 0.7 * LONG
    assert served(filled)["load_before"] + served(filled)["load_many"] < 40
    assert LONG * 0.99 < same_host_db.storage._loader.read_ahead.stats().brought_used < LONG * 1.1
    same_host_db.storage._loader.read_ahead.scan_buffers = ()  # as if later batches had evicted the buffers
    assert walk() > 0.9 * LONG


def test_concurrent_long_scans_lose_no_buffered_records(
    filled: Any, same_host_db: ZODB.DB, monkeypatch: pytest.MonkeyPatch
) -> None:
    # as if other scans' batches had arrived in the meantime
    monkeypatch.setattr(readahead, "_MAX_SCAN_BUFFERS", 1)
    with same_host_db.transaction() as connection:
        assert numbers(connection.root()["tree"].values()) == list(range(LONG))
    assert served(filled)["load_before"] < 40


def test_long_scan_continues_across_commits(filled: Any, same_host_db: ZODB.DB) -> None:
    manager = transaction.TransactionManager()
    for value in same_host_db.open(manager).root()["tree"].values():
        if value.number % 100 == 0:
            value.seen = True
            manager.commit()
    assert served(filled)["load_before"] < 40


@pytest.mark.parametrize("how", ["changed", "set back"])
def test_buffered_record_is_used_only_while_it_is_valid(
    same_host_db: ZODB.DB, open_db: Callable[..., ZODB.DB], how: str
) -> None:
    storage, then = same_host_db.storage, same_host_db.lastTransaction()
    with same_host_db.transaction() as connection:
        assert numbers(connection.root()["tree"].values()) == list(range(LONG))
        values = reversed(list(connection.root()["tree"].values()))
        value = next(each for each in values if not storage.cache.has(each._p_oid, next_tid(then)))
        oid, serial = value._p_oid, value._p_serial
    assert storage._loader.read_ahead.load_buffered(oid, next_tid(then))[1:] == (serial, None)
    assert storage._loader.read_ahead.load_buffered(oid, serial) is None, (
        "a revision newer than the snapshot must not be returned"
    )
    if how == "set back":
        run_in_loop(
            lambda: storage.cluster.invalidations.record_rollback(serial)
        )  # the object may have changed in the new timeline
        assert storage._loader.read_ahead.load_buffered(oid, next_tid(then)) is None
        return
    writer = open_db()
    with writer.transaction() as connection:
        connection.get(oid).number = -1
    storage.cluster.invalidations.wait_for(now := writer.lastTransaction(), 10)
    assert storage.loadBefore(oid, next_tid(then))[1:] == (serial, now)
    assert storage.loadBefore(oid, next_tid(now))[1:] == (now, None)


def test_late_batch_is_waited_for_only_once(
    open_db: Callable[..., ZODB.DB], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Cluster, "read_async", lambda *_, **__: None)
    monkeypatch.setattr(readahead, "_BATCH_WAIT_SECONDS", 0.01)
    db = open_db(read_ahead=0)
    with db.transaction() as connection:
        values = list(connection.root()["list"])
        connection.prefetch(values)
        assert len(db.storage._loader.read_ahead.expected) == VALUES
        assert values[0].number == 0
        assert not db.storage._loader.read_ahead.expected


def test_read_ahead_can_be_disabled(filled: Any, open_db: Callable[..., ZODB.DB]) -> None:
    with open_db(read_ahead=0).transaction() as connection:
        assert numbers(connection.root()["list"]) == list(range(VALUES))
    assert served(filled)["load_before"] > VALUES and not served(filled)["load_many"]


def count_round_trips(cluster: Any) -> int:
    return served(cluster)["load_before"] + served(cluster)["load_many"]


def make_table(rows: int, columns: int) -> PersistentList:
    return PersistentList(PersistentList(map(Value, range(columns))) for _ in range(rows))


def test_useless_siblings_stop_being_fetched(open_db: Callable[..., ZODB.DB]) -> None:
    with open_db().transaction() as connection:
        connection.root()["rows"] = list(make_table(150, 20))
    db, rng = open_db(), random.Random(1)
    stats = db.storage._loader.read_ahead.stats
    with db.transaction() as connection:
        cells = [rng.choice(row) for row in connection.root()["rows"]]
        numbers(cells[:50])  # uses up the initial credit
        before = stats().brought
        numbers(cells[50:])
    assert 0 < stats().brought - before < 50


@pytest.mark.parametrize("columns", [1, 7, 8])
def test_nested_walk_recovers_after_unpredictable_loads(
    filled: Any, open_db: Callable[..., ZODB.DB], columns: int
) -> None:
    with open_db().transaction() as connection:
        connection.root().update(groups=list(make_table(60, 10)), table=make_table(100, columns))
    db = open_db()
    with db.transaction() as connection:
        numbers(group[0] for group in reversed(connection.root()["groups"]))
        assert db.storage._loader.read_ahead.stats().read_ahead == 0
        before = count_round_trips(filled)
        assert all(numbers(row) == list(range(columns)) for row in connection.root()["table"])
    assert count_round_trips(filled) - before < 50


@pytest.mark.parametrize("new", [True, False])
def test_siblings_are_fetched_in_any_order(filled: Any, open_db: Callable[..., ZODB.DB], new: bool) -> None:
    filled.follows_references = new
    with open_db().transaction() as connection:
        values = random.Random(1).sample(list(connection.root()["list"]), VALUES)
        assert sorted(numbers(values)) == list(range(VALUES))
    assert count_round_trips(filled) < 20


def test_read_ahead_recovers_after_records_that_exceed_a_batch(
    filled: Any, open_db: Callable[..., ZODB.DB]
) -> None:
    with open_db().transaction() as connection:
        connection.root()["large"] = PersistentList(PersistentList([bytes(120_000)]) for _ in range(2))
    with open_db(cache_size=1_000_000).transaction() as connection:
        assert all(connection.root()["large"])
        assert numbers(connection.root()["list"]) == list(range(VALUES))
    assert count_round_trips(filled) < 50


def test_lagging_replica_is_not_asked_for_siblings(open_db: Callable[..., ZODB.DB]) -> None:
    """It needs only the latest change of the missed object, so its siblings could be stale."""
    storage = open_db().storage
    last = storage.lastTransaction()
    load = pb.LoadBefore(oid=bytes(8), at_least=next_tid(last), siblings=[(1).to_bytes(8)])
    sent = next(reads.load_flow(storage.cluster.context, load, 10, lambda *_: last)).send.call.message
    assert (sent.at_least, sent.siblings) == (last, [])


def test_scan_that_starts_in_the_middle_is_detected(filled: Any, open_db: Callable[..., ZODB.DB]) -> None:
    with open_db().transaction() as connection:
        assert numbers(connection.root()["list"][200:250]) == list(range(200, 250))
    assert served(filled)["load_before"] < 10


def test_invalidation_that_overtakes_a_batch_wins(filled: Any, open_db: Callable[..., ZODB.DB]) -> None:
    reader, writer = open_db(), open_db()
    manager = transaction.TransactionManager()
    values = reader.open(manager).root()["list"]
    assert numbers(values[:20]) == list(range(20))
    ahead = reader.storage._loader.read_ahead
    with writer.transaction() as connection:
        for value in connection.root()["list"]:
            value.number += 1000
        changed = connection.root()["list"]
        expected = [value._p_oid for value in changed if value._p_oid in ahead.expected]
    assert expected, "some changed objects must be prefetched or in flight"
    assert numbers(values) == list(range(VALUES)), "the reader must still see its snapshot"
    manager.begin()
    reader.storage.cluster.invalidations.wait_for(writer.lastTransaction(), 10)
    manager.begin()
    assert numbers(values) == [1000 + number for number in range(VALUES)]


@pytest.mark.parametrize("step", [1, 2, VALUES])
def test_historical_snapshot_is_scanned_as_efficiently(
    filled: Any, open_db: Callable[..., ZODB.DB], step: int
) -> None:
    db = open_db()
    then = db.lastTransaction()
    with db.transaction() as connection:
        for value in list(connection.root()["list"])[::step]:
            value.number = -1
    db = open_db()
    connection = db.open(transaction.TransactionManager(), at=then)
    assert numbers(connection.root()["list"]) == list(range(VALUES))
    connection.close()
    assert served(filled)["load_before"] < VALUES / 8
    with db.transaction() as connection:
        assert numbers(connection.root()["list"]) == [number if number % step else -1 for number in range(VALUES)]


@pytest.mark.parametrize("is_prefetched", [False, True])
def test_a_historical_batch_needs_a_replica_with_the_latest_commit(
    filled: Any, open_db: Callable[..., ZODB.DB], monkeypatch: pytest.MonkeyPatch, is_prefetched: bool
) -> None:
    """Its records are cached as current, and a lagging replica would not report that they were replaced."""
    db = open_db()
    then = db.lastTransaction()
    with db.transaction() as connection:
        connection.root()["later"] = True
    db = open_db()
    required, read_async = set(), db.storage.cluster.read_async

    def record_request(call: Any, *given: Any, **options: Any) -> None:
        required.add(call.message.at_least)
        read_async(call, *given, **options)

    monkeypatch.setattr(db.storage.cluster, "read_async", record_request)
    with closing(db.open(transaction.TransactionManager(), at=then)) as connection:
        values = connection.root()["list"]
        if is_prefetched:
            db.storage.prefetch([value._p_oid for value in values], next_tid(then))
        assert numbers(values) == list(range(VALUES))
    assert required == {db.lastTransaction()}


def test_a_historical_load_needs_no_replica_with_the_latest_commit(
    filled: Any, open_db: Callable[..., ZODB.DB], monkeypatch: pytest.MonkeyPatch
) -> None:
    db = open_db()
    then = db.lastTransaction()
    with db.transaction() as connection:
        connection.root()["later"] = True
    storage = open_db().storage
    requested, load = [], storage.cluster.load
    monkeypatch.setattr(storage.cluster, "is_applied", lambda tid: tid <= then)
    monkeypatch.setattr(storage.cluster, "load", lambda *given: requested.append(given[2]) or load(*given))
    assert storage.loadBefore(bytes(8), next_tid(then))[1] == then
    assert requested == [then]


@pytest.mark.parametrize("wrong", [-1, 2.5, "many", None])
def test_invalid_read_ahead_value_is_refused(wrong: Any) -> None:
    with pytest.raises(ValueError, match="read_ahead must be a number"):
        ClientStorage("127.0.0.1:1", read_ahead=wrong)


def test_no_read_ahead_without_a_cache(filled: Any, open_db: Callable[..., ZODB.DB]) -> None:
    with open_db(cache_size=0).transaction() as connection:
        values = list(connection.root()["list"])
        connection.prefetch(values)
        assert numbers(values) == list(range(VALUES))
    assert not served(filled)["load_many"]


def test_load_waits_for_an_object_in_flight(filled: Any, open_db: Callable[..., ZODB.DB]) -> None:
    """Loads that immediately follow ZODB's `prefetch` send no requests of their own."""
    db = open_db(read_ahead=0)
    connection = db.open(transaction.TransactionManager())
    values = list(connection.root()["list"])
    before = served(filled)["load_before"]
    connection.prefetch(values)
    assert numbers(values) == list(range(VALUES))
    assert served(filled)["load_before"] == before and served(filled)["load_many"] == 1
    connection.close()


def test_prefetch_evicts_from_a_full_cache(filled: Any, open_db: Callable[..., ZODB.DB]) -> None:
    """Unlike speculative read-ahead, a prefetch was explicitly requested."""
    db = open_db(read_ahead=0, cache_size=160_000)
    with db.transaction() as connection:
        assert numbers(connection.root()["tree"].values()) == list(range(VALUES))
        values = list(connection.root()["list"])[:150]
        before = served(filled)["load_before"]
        connection.prefetch(values)
        assert numbers(values) == list(range(150))
    assert served(filled)["load_before"] == before


def test_path_takes_one_round_trip_per_step(filled: Any, open_db: Callable[..., ZODB.DB]) -> None:
    with open_db().transaction() as connection:
        for value in connection.root()["list"][:100]:
            value.owner = Value(-value.number)
            value.parts = {"one": Value(0)}
    with open_db(read_ahead=0).transaction() as connection:
        root = connection.root()
        assert prefetch(root, "list.*.owner") == 1 + VALUES + 100
        assert numbers(value.owner for value in root["list"][:100]) == [-number for number in range(100)]
        assert prefetch(root, "list.*.parts.one") == 1 + VALUES + 100
        assert prefetch(root, "list.*.nothing.*") == 1 + VALUES
    served_calls = served(filled)
    assert served_calls["load_before"] <= 2 and served_calls["load_many"] <= 6
    with open_db(read_ahead=0).transaction() as connection:
        assert prefetch(connection.root(), depth=3) > 2 * VALUES + 200
        assert numbers(connection.root()["tree"].values()) == list(range(VALUES))
    assert served(filled)["load_before"] <= 1 and served(filled)["load_many"] <= 4
    with pytest.raises(ValueError, match="not in a database"):
        prefetch(Value(1), "owner")
    with pytest.raises(ValueError, match="either a path or a depth"):
        prefetch(Value(1), "owner", depth=1)


def test_threads_share_fetched_records(filled: Any, open_db: Callable[..., ZODB.DB]) -> None:
    db = open_db()
    found: list[list[int]] = []

    def read() -> None:
        with db.transaction() as connection:
            found.append(numbers(connection.root()["list"]))

    threads = [threading.Thread(target=read) for _ in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert found == [list(range(VALUES))] * 4
    assert served(filled)["load_before"] < VALUES


def test_refused_read_ahead_is_not_an_error(filled: Any, open_db: Callable[..., ZODB.DB]) -> None:
    db = open_db()
    filled.fail_next["load_many"] = [pb.NO_SUCH_OBJECT] * 1000
    with db.transaction() as connection:
        assert numbers(connection.root()["list"]) == list(range(VALUES))
    assert served(filled)["load_many"], "no read-ahead request was sent"


def test_closed_storage_raises_and_does_not_block_other_storages(
    filled: Any, open_db: Callable[..., ZODB.DB]
) -> None:
    """Its batches fail immediately, while the thread that sends them is waiting for the client's loop."""
    db, other = open_db(), open_db()
    connection = db.open(transaction.TransactionManager())
    values = list(connection.root()["list"])
    assert numbers(values[:2]) == [0, 1]
    db.storage.close()
    db.storage.prefetch([value._p_oid for value in values], b"\x7f" + b"\xff" * 7)
    with pytest.raises(ClientDisconnected, match="closed"):
        numbers(values)
    with other.transaction() as connection:
        assert numbers(connection.root()["list"]) == list(range(VALUES))


def test_referrer_table_is_bounded_and_keeps_the_records_in_use() -> None:
    table = referrers.ReferrerTable()
    for number in range(2 * referrers.MAX_CLASSES):
        references = [(100 * number + each).to_bytes(8) for each in range(100)]
        table.add(referrer := referrers.Referrer(number.to_bytes(8), b"class %d" % number, references, None))
        table.credit_of(referrer)
        assert table.find(bytes(8)) is not None
    assert table.find((100).to_bytes(8)) is None
    assert len(table._by_reference) <= referrers.MAX_REFERENCES and len(table._credits) <= referrers.MAX_CLASSES


def test_scans_and_batches_are_released(
    filled: Any, open_db: Callable[..., ZODB.DB], monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, limit in {"_MAX_TRACKED_BATCHES": 5, "_MAX_ACTIVE_BATCHES": 2, "_MAX_SCAN_OBJECTS": 50}.items():
        monkeypatch.setattr(readahead, name, limit)
    db = open_db(read_ahead=20)
    with db.transaction() as connection:
        assert numbers(connection.root()["list"]) == list(range(VALUES))
    batches = db.storage._loader.read_ahead._batches
    assert [batch.scan is None for batch in batches] == [True, True, True, False, False]
    assert len(batches[-1].scan.seen) < 100 and count_round_trips(filled) < 30


def test_siblings_that_the_cache_rejects_stop_being_fetched(filled, open_db, monkeypatch) -> None:
    """A snapshot from before the client opened cannot cache revisions that are still current."""
    db = open_db()
    then = db.lastTransaction()
    with db.transaction() as connection:
        connection.root()["later"] = True
    fetched, store = [], readahead.store_in_cache

    def count_and_store(cache, records, *arguments, **options):
        fetched.extend(records)
        return store(cache, records, *arguments, **options)

    monkeypatch.setattr(readahead, "store_in_cache", count_and_store)
    connection = open_db().open(transaction.TransactionManager(), at=then)
    assert numbers(connection.root()["list"]) == list(range(VALUES))
    connection.close()
    assert 0 < len(fetched) < 2 * VALUES


@pytest.mark.integration
@pytest.mark.parametrize(("cache_size", "expected"), [(64 << 20, range(300, 301)), (1 << 20, range(50, 110))])
def test_prefetch_fetches_all_that_fits_and_skips_unsaved_objects(
    tmp_path: Path, wait_for: Callable[..., Any], cache_size: int, expected: range
) -> None:
    """A node's response has at most about a MiB."""
    with closing(Nodes(tmp_path, count=1)) as nodes:
        with closing(ZODB.DB(ClientStorage(nodes.addresses))) as db, db.transaction() as connection:
            connection.root()["pages"] = [PersistentList([bytes([n % 256]) * 10_000]) for n in range(300)]
        storage = ClientStorage(nodes.addresses, cache_size=cache_size, read_ahead=0)
        with closing(ZODB.DB(storage)) as db, db.transaction() as connection:
            pages = connection.root()["pages"]
            connection.prefetch([PersistentList(), *pages])
            wait_for(lambda: storage._loader.read_ahead.stats().brought, "the end of the prefetch")
            assert (
                sum(storage.cache.has(each._p_oid, next_tid(storage.lastTransaction())) for each in pages)
                in expected
            )
            assert storage._loader.read_ahead.stats().brought * 10_000 < 2 * cache_size


def add_to_values(db: ZODB.DB, amount: int) -> None:
    with db.transaction() as connection:
        for value in connection.root()["list"]:
            value.number += amount


def open_warm_reader(open_db: Callable[..., ZODB.DB], **options: Any) -> tuple[ZODB.DB, list[bytes]]:
    """Return a database that has cached the list's values but knows no references to them, and their oids."""
    with open_db().transaction() as connection:
        oids = [value._p_oid for value in connection.root()["list"]]
    reader = open_db(consistency="linearizable", warm_start=False, **options)
    read_values(reader, oids)
    return reader, oids


def read_values(db: ZODB.DB, oids: list[bytes]) -> list[int]:
    with db.transaction() as connection:
        return numbers(map(connection.get, oids))


@pytest.mark.parametrize(("limit", "most_requests"), [(1000, 2), (50, 12), (0, VALUES)])
def test_invalidated_records_are_refreshed_together(
    filled: Any, open_db: Callable[..., ZODB.DB], rng: random.Random, limit: int, most_requests: int
) -> None:
    reader, oids = open_warm_reader(open_db, read_ahead=limit)
    for added in (1, 2):
        add_to_values(open_db(), 1)
        earlier, order = served(filled), rng.sample(range(VALUES), VALUES)
        assert read_values(reader, [oids[at] for at in order]) == [at + added for at in order]
        requests = served(filled) - earlier
        assert bool(requests["load_many"]) == bool(limit)
    assert requests["load_before"] + requests["load_many"] <= most_requests  # the first round has earned credit


def test_a_reader_that_uses_no_refreshed_records_stops_fetching_them(open_db: Callable[..., ZODB.DB]) -> None:
    (reader, oids), writer = open_warm_reader(open_db), open_db()
    for added in range(1, 21):
        add_to_values(writer, 1)
        assert read_values(reader, oids[:1]) == [added]
    assert 0 < reader.storage._loader.read_ahead.stats().brought <= referrers._INITIAL_CREDIT


def test_a_refresh_serves_its_snapshot_and_leaves_later_invalidations(
    filled: Any, open_db: Callable[..., ZODB.DB]
) -> None:
    (reader, oids), writer = open_warm_reader(open_db), open_db()
    add_to_values(writer, 1)
    with reader.transaction() as connection:
        add_to_values(writer, 1)
        read_values(reader, [])  # receives the second invalidation
        assert numbers(map(connection.get, oids)) == list(range(1, VALUES + 1))
    earlier = served(filled)
    assert read_values(reader, oids) == list(range(2, VALUES + 2))
    assert (served(filled) - earlier)["load_before"] == 1
