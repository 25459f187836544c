"""Concurrent transactions that change the same indexes."""

from __future__ import annotations

import random
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal
from pathlib import Path
from threading import Event, Thread
from typing import Any

import pytest
import transaction
from persistent import Persistent
from persistent.list import PersistentList
from raftstorage.client import ConflictError, Database
from raftstorage.client import open as open_database
from raftstorage.client.collections import Collection, StillReferred, each
from raftstorage.client.collections.indexing import repair
from ZODB.POSException import InvalidObjectReference

from tests.support.commits import commit_connection
from tests.unit.client.collections.library import Author, Book

pytestmark = pytest.mark.integration


@pytest.fixture(params=["memory", "embedded"])
def db(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Database]:
    with open_database("memory:" if request.param == "memory" else f"embedded:{tmp_path}/db") as db:
        with db.transaction() as connection:
            books = connection.root["books"] = Collection(Book, key="isbn", indexes=["title"])
            books.update(Book(number, f"{number:03}") for number in range(200))
        yield db
        with db.transaction() as connection:
            connection.cache.minimize()
            assert [line for found in connection.root().values() for line in found.check()] == []


@contextmanager
def two(db: Database) -> Iterator[tuple[Any, Any]]:
    """Two connections with separate transactions that start from the same state."""
    connections = []
    for _ in range(2):
        manager = transaction.TransactionManager()
        manager.begin()
        connections.append(db.connect(manager))
    try:
        yield connections[0], connections[1]
    finally:
        for connection in connections:
            connection.abort()
            connection.close()


def add_many(connection: Any, first: int) -> None:
    """Add enough members to split index nodes."""
    connection.root["books"].update(Book(number, f"1{number:04}") for number in range(first, first + 200, 2))


@pytest.mark.parametrize("first", [0, 1])
@pytest.mark.parametrize(
    ("before", "after"), [({}, {"note": None}), ({"note": None}, {}), ({"note": 1}, {"note": True})], ids=str
)
def test_a_change_that_compares_equal_is_not_lost(db: Database, before: Any, after: Any, first: int) -> None:
    """An attribute that is None is not a missing attribute, because the class may have a default."""

    def store(connection: Any, attributes: dict[str, Any]) -> None:
        book = connection.root["books"][1]
        book._p_changed = True
        vars(book).pop("note", None)
        vars(book).update(attributes)

    db.run(lambda connection: store(connection, before))
    with two(db) as connections:
        store(connections[0], after)
        connections[1].root["books"][1].title = "changed"
        commit_connection(connections[first])
        with pytest.raises(ConflictError):
            commit_connection(connections[1 - first])


@dataclass
class Note:
    text: str
    reviewer: str = field(default="", compare=False)


def test_a_value_replaced_by_an_equal_value_is_not_lost(db: Database) -> None:
    noon = datetime(2020, 1, 1, 12, tzinfo=UTC)
    changes = [
        (Decimal("1.0"), Decimal("1.00")),
        (0.0, -0.0),
        ([1], [True]),
        ({1}, {1.0}),
        ({"a": 1, "b": 2}, {"b": 2, "a": 1}),
        (noon, noon.astimezone(timezone(timedelta(hours=2)))),
        (Note("text"), Note("text", "Ada")),
    ]
    for number, (before, after) in enumerate(changes):
        with db.transaction() as connection:
            connection.root["books"][number].shelf = before
        with two(db) as (one, other):
            one.root["books"][number].shelf = after
            other.root["books"][number].title = "changed"
            commit_connection(one)
            with pytest.raises(ConflictError):
                commit_connection(other)


def test_unchanged_values_do_not_prevent_an_undo(db: Database) -> None:
    with db.transaction() as connection:
        new = connection.root["new"] = Collection(Book, key="isbn", indexes=[each("tags")])
        shelf = [{"a": Decimal("1.0")}, set(range(0, 800, 8)), Note("text"), (Author("Ada"), date(2020, 1, 1))]
        new.add(Book(1, "original", tags=PersistentList(), shelf=shelf))
    db.run(lambda connection: setattr(connection.root["new"][1], "title", "changed"))
    tid = db.storage.lastTransaction()
    db.run(lambda connection: connection.root["new"][1].tags.append("added"))
    db.undo(tid)
    with db.transaction() as connection:
        assert [book.title for book in connection.root["new"].find(tags="added")] == ["original"]


@pytest.mark.parametrize("first", [0, 1])
@pytest.mark.parametrize(("name", "value"), [("_p_changed", True), ("title", "001")])
def test_storing_an_unchanged_member_conflicts(db: Database, name: str, value: Any, first: int) -> None:
    with two(db) as both:
        both[0].root["books"][1]._p_activate()
        setattr(both[0].root["books"][1], name, value)
        both[1].root["books"][1].price = 5
        commit_connection(both[first])
        with pytest.raises(ConflictError):
            commit_connection(both[1 - first])


def test_conflict_is_resolved_after_the_indexes_left_the_cache(db: Database) -> None:
    with two(db) as (one, other):
        for first, connection in enumerate((one, other), 1000):
            add_many(connection, first)
            connection.savepoint()
            connection.cache.minimize()
        commit_connection(one)
        commit_connection(other)
    with db.transaction() as connection:
        assert len(connection.root["books"]) == 400


@pytest.mark.parametrize("is_last", [True, False])
def test_collection_created_in_a_conflicting_transaction_is_complete(db: Database, is_last: bool) -> None:
    with two(db) as (one, other):
        add_many(one, 1000)
        new = Collection(Book, key="isbn", indexes=["title"])
        new.update([Book(1, "one"), Book(2, "two")])
        add_many(other, 1001)
        other.root["new"] = new
        if is_last:  # objects saved by a savepoint are stored oldest first
            other.savepoint()
        commit_connection(one)
        with pytest.raises(ConflictError):
            commit_connection(other)


def test_revert_in_a_conflicting_transaction_is_complete(db: Database) -> None:
    (made,) = db.undo_log(0, 1)
    with db.transaction() as connection:
        books = connection.root["books"]
        for number in range(50):
            books[number].title = f"new {number}"
        books.remove(books[99])
    with two(db) as (one, other):
        add_many(one, 1000)
        with db.at(made.tid) as then:
            other.revert(then.root["books"])
        add_many(other, 1001)
        commit_connection(one)
        with pytest.raises(ConflictError):
            commit_connection(other)


def test_an_index_is_not_ready_if_others_may_have_added_members(db: Database) -> None:
    with db.transaction() as connection:
        connection.root["empty"] = Collection(Book, key="isbn")
    with two(db) as (one, other):
        one.root["empty"].add(Book(1, "one"))
        assert other.root["empty"].declare(key="isbn", indexes=["title"])
        commit_connection(one)
        commit_connection(other)
    with db.transaction() as connection:
        assert connection.root["empty"].find(title="one").count() == 1


def test_members_added_concurrently_with_a_declaration(db: Database) -> None:
    with two(db) as (one, other):
        add_many(one, 1000)
        add_many(other, 1001)
        one.root["books"].declare(key="isbn", indexes=["title", "price"])
        commit_connection(one)
        with pytest.raises(ConflictError):
            commit_connection(other)
    with db.transaction() as connection:
        connection.root["books"].rebuild()


def test_rebuild_does_not_mark_a_concurrently_declared_index_ready(
    db: Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    remove_stale_batch = repair._remove_stale_batch

    def declare_others(*arguments: Any) -> Any:
        following = remove_stale_batch(*arguments)
        with db.transaction() as connection:
            connection.root["books"].declare(key="isbn", indexes=["title", "price", "author"])
        return following

    with db.transaction() as connection:
        connection.root["books"].declare(key="isbn", indexes=["title", "price"])
    monkeypatch.setattr(repair, "_remove_stale_batch", declare_others)
    with db.transaction() as connection:
        connection.root["books"].rebuild()
    with db.transaction() as connection:
        indexes = connection.root["books"]._indexes
        assert {name for name, index in indexes.items() if index.is_ready} == {"isbn", "title", "price"}


def test_an_object_of_another_connection_is_refused(db: Database) -> None:
    with two(db) as (one, other):
        book = one.root["books"][1]
        for change in (other.root["books"].add, other.root["books"].remove):
            with pytest.raises(InvalidObjectReference, match="another connection"):
                change(book)
        assert not one.has_changes


class Counter(Persistent):
    """Resolves conflicts by adding up both transactions' increments."""

    def __init__(self, total: int, name: str = "") -> None:
        self.total = total
        self.name = name

    def _p_resolveConflict(self, old: Any, theirs: Any, ours: Any) -> Any:
        return {**theirs, "total": theirs["total"] + ours["total"] - old["total"]}


@pytest.mark.parametrize(("indexed", "resolved"), [("total", False), ("name", False), ("other", True)])
def test_custom_conflict_resolution_keeps_the_indexes_consistent(
    db: Database, indexed: str, resolved: bool
) -> None:
    with db.transaction() as connection:
        connection.root["counters"] = counters = Collection(Counter, indexes=[indexed])
        connection.root()["counter"] = counters.add(Counter(1))
        counters.update(map(Counter, range(100, 300)))  # in different index leaves
    with two(db) as (one, other):
        one.root["counter"].total, one.root["counter"].name = 150, "theirs"
        other.root["counter"].total = 250
        commit_connection(one)
        if resolved:
            commit_connection(other)
        else:
            with pytest.raises(ConflictError):
                commit_connection(other)
    with db.transaction() as connection:
        assert connection.root["counter"].total == (399 if resolved else 150)
        del connection.root["counter"]


@pytest.mark.parametrize("first", [0, 1])
def test_list_reassigned_to_a_member_while_it_changes_concurrently(db: Database, first: int) -> None:
    with db.transaction() as connection:
        new = connection.root["new"] = Collection(Book, key="isbn", indexes=[each("tags")])
        shared = PersistentList(["a"])
        new.update([Book(1, tags=shared), Book(2, tags=shared)])
    with db.transaction() as connection:
        connection.root["new"][2].tags = PersistentList(["a"])
    with two(db) as both:
        both[0].root["new"][2].tags = both[0].root["new"][1].tags
        both[1].root["new"][1].tags.append("b")
        commit_connection(both[first])
        with pytest.raises(ConflictError):
            commit_connection(both[1 - first])


def test_concurrently_referenced_object_cannot_be_removed(db: Database) -> None:
    with db.transaction() as connection:
        authors = connection.root["authors"] = Collection(Author, key="name")
        novels = connection.root["novels"] = Collection(Book, key="isbn", indexes=["author"], protects=["author"])
        ada, bob = authors.add(Author("Ada")), authors.add(Author("Bob"))
        novels.update([Book(1, author=ada), Book(2, author=bob)])
        novels.remove(novels[1])
    with two(db) as (one, other):
        one.root["novels"].add(Book(3, author=one.root["authors"]["Ada"]))
        other.root["novels"].add(Book(4, author=other.root["authors"]["Bob"]))  # in the same index leaf
        other.root["authors"].remove(other.root["authors"]["Ada"])
        commit_connection(one)
        with pytest.raises(StillReferred):
            commit_connection(other)


def test_rebuild_completes_under_continuous_writes(db: Database) -> None:
    is_done = Event()

    def change() -> None:
        choose = random.Random(1)
        while not is_done.is_set():
            with suppress(ConflictError), db.transaction() as connection:
                connection.root["books"][choose.randrange(200)].price = choose.randrange(9)

    writer = Thread(target=change)
    writer.start()
    try:
        db.run(lambda connection: connection.root["books"].declare(key="isbn", indexes=["title", "price"]))
        with db.transaction() as connection:
            connection.root["books"].rebuild()
    finally:
        is_done.set()
        writer.join()
    with db.transaction() as connection:
        assert all(index.is_ready for index in connection.root["books"]._indexes.values())


class Tally(Counter):
    """Resolves conflicts like `Counter`, but takes all other attributes from the later transaction."""

    def _p_resolveConflict(self, old: Any, theirs: Any, ours: Any) -> Any:
        return super()._p_resolveConflict(old, ours, theirs)


def test_custom_conflict_resolution_does_not_drop_a_foreign_key(db: Database) -> None:
    with db.transaction() as connection:
        connection.root["tallies"] = Collection(Tally, key="name")
        connection.root["tallies"].add(Tally(0, "one"))
        connection.root["new"] = Collection(Book, indexes=["shelf"], protects=["shelf"])
    with two(db) as (one, other):
        one.root["new"].add(Book(1, shelf=one.root["tallies"]["one"]))
        other.root["tallies"]["one"].total += 1
        commit_connection(one)
        with pytest.raises(ConflictError):
            commit_connection(other)


def test_rebuild_keeps_its_repairs_after_an_index_conflict(db: Database, monkeypatch: pytest.MonkeyPatch) -> None:
    """The first batch also changes a member of the second batch, by protecting it."""
    repair_batch, is_first = repair._repair_batch, iter([True])

    def repair_and_add(*arguments: Any) -> Any:
        last = repair_batch(*arguments)
        if next(is_first, False):
            db.run(lambda connection: connection.root["books"].add(Book(1000)))
        return last

    with db.transaction() as connection:
        books = connection.root["books"]
        books[0].shelf = books[199]
    with db.transaction() as connection:
        connection.root["books"].declare(key="isbn", indexes=["title", "shelf"], protects=["shelf"])
    monkeypatch.setattr(repair, "BATCH_SIZE", 150)
    monkeypatch.setattr(repair, "_repair_batch", repair_and_add)
    with db.transaction() as connection:
        connection.root["books"].rebuild()
    with db.transaction() as connection:
        assert connection.root["books"].check() == []
