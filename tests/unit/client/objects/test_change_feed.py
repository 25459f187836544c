"""Tests of the change feed, on our storages and on ZODB's."""

from __future__ import annotations

import asyncio
import random
import threading
import time
from collections.abc import Iterator
from datetime import UTC, datetime
from itertools import islice, pairwise
from pathlib import Path
from typing import Any

import pytest
from persistent.mapping import PersistentMapping
from raftstorage.client import ChangesLost, ClientDisconnected
from raftstorage.client import open as open_database
from raftstorage.client.objects import change_feed
from raftstorage.client.storage.history import transaction_reader
from ZODB.Connection import TransactionMetaData
from ZODB.FileStorage import FileStorage
from ZODB.MappingStorage import MappingStorage

from tests.unit.client.objects.storages import relstorage


@pytest.fixture(params=["embedded", "file", "mapping", "relstorage"])
def db(request: Any, tmp_path: Path) -> Iterator[Any]:
    paths = {
        "embedded": lambda: f"embedded:{tmp_path / 'data'}",
        "file": lambda: FileStorage(str(tmp_path / "Data.fs")),
        "mapping": MappingStorage,
        "relstorage": lambda: relstorage(tmp_path / "rel"),
    }
    with open_database(paths[request.param]()) as db:
        yield db


def commit(db: Any, name: str) -> tuple[bytes, bytes]:
    """Commit a new object, and return its oid and the tid."""
    with db.transaction(f"add {name}") as connection:
        connection.root[name] = added = PersistentMapping()
    return added._p_oid, added._p_serial


@pytest.mark.integration
def test_each_transaction_is_delivered_once_and_in_order(db: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    begun = datetime.now(UTC)
    feed = db.changes()
    a, b = commit(db, "a"), commit(db, "b")
    first, second = next(feed), next(feed)
    assert (first.tid, second.tid) == (a[1], b[1])
    assert set(first.oids) == {bytes(8), a[0]}
    assert (first.description, first.user) == ("add a", "")
    assert abs((first.time - begun).total_seconds()) < 60
    assert feed.since == second.tid

    reader: list[Any] = []  # A waiting feed receives new commits, and ends when another thread closes it.
    got = threading.Event()

    def read() -> None:
        for change in feed:
            reader.append(change.tid)
            got.set()

    thread = threading.Thread(target=read)
    thread.start()
    c = commit(db, "c")
    assert got.wait(60)
    feed.close()
    thread.join(60)
    assert not thread.is_alive()
    assert reader == [c[1]]
    commit(db, "d")
    assert list(feed) == []

    monkeypatch.setattr(transaction_reader, "PAGE_BYTES", 2000)  # this transaction spans several pages
    with db.transaction("many") as connection:
        connection.root["many"] = [PersistentMapping() for _ in range(300)]
    found = list(db.changes(a[1], wait=False))
    assert [each.description for each in found] == ["add b", "add c", "add d", "many"]
    assert len(set(found[-1].oids)) == len(found[-1].oids) == 301
    everything = [each.tid for each in db.changes(bytes(8), wait=False)]
    assert everything == sorted(set(everything))
    assert everything[1:] == [a[1], *(each.tid for each in found)]
    assert [each.tid for each in db.changes(begun, wait=False)][-5:] == everything[-5:]
    with pytest.raises(TypeError, match="8-byte tid"):
        db.changes("now")


@pytest.mark.integration
def test_deleted_objects_are_reported(db: Any) -> None:
    """No record marks the deletion, and the object can be loaded until the next pack."""
    a, b = commit(db, "a"), commit(db, "b")
    with db.transaction() as connection:
        connection.root["a"]["part"] = part = PersistentMapping()
    plain, with_deleted = (
        db.changes(part._p_serial, wait=False),
        db.changes(part._p_serial, wait=False, deleted=True),
    )
    with db.transaction("move") as connection:
        connection.root["b"]["moved"] = connection.root["a"]
        del connection.root["a"]
    with db.transaction("delete") as connection:
        del connection.root["b"]["moved"]
    with db.transaction("take back") as connection:
        connection.root["again"] = connection.get(a[0])
    moved, deleted, back = plain
    assert set(moved.oids) == set(moved.changed) == {bytes(8), b[0]}
    assert (set(deleted.oids), set(deleted.changed)) == ({a[0], b[0]}, {b[0]})
    assert set(back.oids) == {a[0], bytes(8)}
    with pytest.raises(AttributeError, match=r"changes\(deleted=True\)"):
        _ = deleted.deleted

    async def read() -> list[Any]:
        return [each async for each in db.changes(part._p_serial, wait=False, deleted=True)]

    for moved, deleted, back in (with_deleted, asyncio.run(read())):
        assert (moved.added, moved.deleted) == ([], [])
        assert set(deleted.deleted) == set(back.added) == {a[0], part._p_oid}
        assert set(deleted.oids) == {a[0], part._p_oid, b[0]}


@pytest.mark.integration
def test_deletions_that_have_a_record_are_reported(tmp_path: Path) -> None:
    """Covers an object whose creation is undone, and an object that an external garbage collector removes."""
    with open_database(f"embedded:{tmp_path / 'data'}") as db:
        a, b = commit(db, "a"), commit(db, "b")
        with_deleted = db.changes(deleted=True, wait=False)
        db.undo(b[1])
        meta = TransactionMetaData()
        db.storage.tpc_begin(meta)
        db.storage.deleteObject(*a, meta)
        db.storage.tpc_vote(meta)
        db.storage.tpc_finish(meta)
        undone, removed = with_deleted
        assert (undone.deleted, set(undone.oids)) == ([b[0]], {bytes(8), b[0]})
        assert removed.deleted == removed.oids == [a[0]]


@pytest.mark.parametrize("seed", range(20))
def test_added_and_deleted_follow_reachability_from_the_root(seed: int) -> None:
    """The graph has cycles, shared objects, and references to objects that were deleted earlier."""
    chance = random.Random(seed)
    with open_database(MappingStorage()) as db:

        def reached() -> set[bytes]:
            with db.transaction() as connection:
                found, left = set(), [connection.root()]
                while left:
                    one = left.pop()
                    if one._p_oid not in found:
                        found.add(one._p_oid)
                        left += one.values()
                return found

        known = reached()
        everything = list(known)
        feed = db.changes(chance.choice([bytes(8), None]), deleted=True)
        states = [set() if feed.since == bytes(8) else known, *([known] if feed.since == bytes(8) else [])]
        for _ in range(30):
            with db.transaction() as connection:
                for _ in range(chance.randrange(1, 4)):
                    one = connection.get(chance.choice(everything))
                    if one and chance.random() < 0.5:
                        del one[chance.choice(list(one))]
                    elif chance.random() < 0.5:
                        one[chance.randrange(4)] = connection.get(chance.choice(everything))
                    else:
                        one[chance.randrange(4)] = new = PersistentMapping()
                        connection.add(new)
                        everything.append(new._p_oid)
            states.append(reached())
        for before, now in pairwise(states):
            change = next(feed)
            assert (set(change.added), set(change.deleted)) == (now - before, before - now)


@pytest.mark.integration
def test_pack_of_unread_transactions_raises_changes_lost(db: Any) -> None:
    a = commit(db, "a")
    for name in "bcd":
        with db.transaction() as connection:
            connection.root["a"]["is"] = name
    last = db.storage.lastTransaction()
    with_deleted = db.changes(last)
    time.sleep(0.01)  # FileStorage packs to a time, which must be later than the transaction's time
    db.pack()
    e = commit(db, "e")
    assert next(with_deleted).tid == e[1]
    for since in (a[1], bytes(8)):
        with pytest.raises(ChangesLost, match="a pack has removed") as lost:
            next(db.changes(since))
        assert lost.value.since == last
    assert [each.tid for each in db.changes(lost.value.since, wait=False)] == [e[1]]


@pytest.mark.integration
def test_async_iteration_does_not_block_the_event_loop(db: Any) -> None:
    async def main() -> None:
        feed = db.changes()
        with pytest.raises(TimeoutError):  # the reader times out, then resumes
            await asyncio.wait_for(anext(feed), 0.05)
        tids = [(await asyncio.to_thread(commit, db, name))[1] for name in "ab"]
        assert [(await anext(feed)).tid, (await anext(feed)).tid] == tids
        waiting = asyncio.ensure_future(anext(feed, None))
        await asyncio.sleep(0)
        await asyncio.to_thread(feed.close)
        assert await waiting is None

    asyncio.run(main())


def test_closing_the_database_ends_its_feeds() -> None:
    db = open_database(MappingStorage())
    feed = db.changes()
    thread = threading.Thread(target=list, args=(feed,))
    thread.start()
    db.close()
    thread.join(60)
    assert not thread.is_alive()


def test_feed_waits_while_the_cluster_is_unreachable(monkeypatch: pytest.MonkeyPatch) -> None:
    with open_database(MappingStorage()) as db:
        feed = db.changes()
        _, tid = commit(db, "a")
        iterate, failures = db.storage.iterator, [ClientDisconnected("no node"), ClientDisconnected("no node")]

        def iterator(*bounds: bytes) -> Any:
            if failures:
                raise failures.pop()
            return iterate(*bounds)

        monkeypatch.setattr(db.storage, "iterator", iterator)
        monkeypatch.setattr(change_feed, "POLL_INTERVAL_SECONDS", 0.01)
        with pytest.raises(ClientDisconnected):
            next(db.changes(bytes(8), wait=False))
        assert next(feed).tid == tid
        assert not failures


def test_deleted_objects_are_reported_after_an_outage(monkeypatch: pytest.MonkeyPatch) -> None:
    with open_database(MappingStorage()) as db:
        a, b = commit(db, "a"), commit(db, "b")
        feed = db.changes(bytes(8), deleted=True)
        for name in "ab":
            with db.transaction(name) as connection:
                del connection.root[name]
        load, left = db.storage.loadBefore, list(range(40))

        def load_before(*args: bytes) -> Any:
            if left and left.pop() % 3 == 0:
                raise ClientDisconnected("no node")
            return load(*args)

        monkeypatch.setattr(db.storage, "loadBefore", load_before)
        monkeypatch.setattr(change_feed, "POLL_INTERVAL_SECONDS", 0.01)
        found = list(islice(feed, 5))
        assert [change.description for change in found[-2:]] == ["a", "b"]
        assert [change.deleted for change in found] == [[], [], [], [a[0]], [b[0]]]


@pytest.mark.integration
def test_tid_from_a_lost_timeline_raises_changes_lost(tmp_path: Path) -> None:
    with open_database(f"embedded:{tmp_path / 'data'}") as db:
        _, tid = commit(db, "a")
        commit(db, "b")
        for unknown in (tid[:-1] + bytes([tid[-1] ^ 1]), b"\x7f" + bytes(7)):
            with pytest.raises(ChangesLost, match="rolled back"):
                next(db.changes(unknown))


def test_interrupted_feed_resumes_without_a_gap(monkeypatch: pytest.MonkeyPatch) -> None:
    def interrupt(*_: Any) -> None:
        raise KeyboardInterrupt

    with open_database("memory:") as db:
        feed = db.changes(wait=False, deleted=True)
        tids = [commit(db, name)[1] for name in "abc"]
        with monkeypatch.context() as patch:
            patch.setattr(change_feed.ReachabilityGraph, "apply_transaction", interrupt)
            with pytest.raises(KeyboardInterrupt):
                next(feed)
        assert [change.tid for change in feed] == tids


@pytest.mark.integration
def test_concurrent_pack_is_not_reported_as_a_deletion(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    apply_transaction = change_feed.ReachabilityGraph.apply_transaction

    def pack_first(*arguments: Any) -> Any:
        db.pack()
        return apply_transaction(*arguments)

    with open_database(f"embedded:{tmp_path / 'data'}") as db:
        feed = db.changes(commit(db, "a")[1], wait=False, deleted=True)
        for number in range(2):
            with db.transaction() as connection:
                connection.root["a"]["number"] = number
        monkeypatch.setattr(change_feed.ReachabilityGraph, "apply_transaction", pack_first)
        with pytest.raises(ChangesLost):
            next(feed)
