"""The reads that a query or key lookup needs, and the freshness of prefetched records."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import transaction
from raftstorage.client import ClientStorage
from raftstorage.client import open as open_database
from raftstorage.client.collections import Collection, at_least
from raftstorage.client.objects.mvcc import MAX_READ_AHEAD_RECORDS
from zc.zlibstorage import ZlibStorage

from tests.unit.client.collections.library import Book

pytestmark = pytest.mark.integration

BOOKS = 2 * MAX_READ_AHEAD_RECORDS


def fill(db: Any) -> None:
    with db.transaction() as connection:
        books = connection.root["books"] = Collection(Book, key="isbn", indexes=["price"])
        books.update(Book(number, "old", price=number) for number in range(BOOKS))


@pytest.fixture
def db(tmp_path: Path) -> Iterator[Any]:
    with open_database(f"embedded:{tmp_path}/db") as db:
        fill(db)
        yield db


@pytest.fixture
def connection(db: Any) -> Iterator[Any]:
    """A connection with an empty object cache."""
    with db.connect(transaction.TransactionManager()) as connection:
        connection.cache.minimize()
        yield connection
        connection.abort()


@pytest.fixture
def read_alone(db: Any, monkeypatch: pytest.MonkeyPatch) -> list[bytes]:
    """Collect the oids of the records that are read individually."""
    oids: list[bytes] = []
    load = db.storage.cluster.local_node.load

    def record_load(oid: bytes, before: bytes) -> Any:
        oids.append(oid)
        return load(oid, before)

    monkeypatch.setattr(db.storage.cluster.local_node, "load", record_load)
    return oids


def test_query_prefetches_its_members(connection: Any, read_alone: list[bytes]) -> None:
    found = list(connection.root["books"].find(price=at_least(100))[:100])
    assert [book.isbn for book in found] == list(range(100, 200))
    assert not {book._p_oid for book in found}.intersection(read_alone)


def test_a_member_is_read_once_by_its_key(connection: Any, read_alone: list[bytes]) -> None:
    book = connection.root["books"][5]
    assert book.title == "old"
    assert read_alone.count(book._p_oid) == 1


def test_a_ghost_does_not_get_the_state_of_the_transaction_before(db: Any, connection: Any) -> None:
    book = connection.root["books"][5]
    with db.transaction() as other:
        other.root["books"][5].title = "new"
    connection.sync()
    assert book.title == "new"


def test_a_ghost_does_not_get_the_state_that_was_rolled_back(connection: Any) -> None:
    connection.root["books"][4].title = "new"
    before = connection.savepoint()
    connection.root["books"][5].title = "new"
    oid = connection.root["books"][5]._p_oid
    connection.savepoint()
    connection.root["books"][5]._p_deactivate()
    assert connection.cache.get(oid) is None
    book = connection.get(oid)
    before.rollback()
    assert book.title == "old"


def test_members_in_memory_are_not_read_again(db: Any, connection: Any) -> None:
    query = connection.root["books"].find(price=at_least(100))[:100]
    found = list(query)
    read = db.storage.cache.misses
    assert list(query) == found
    assert db.storage.cache.misses == read


def test_prefetched_records_are_not_seen_by_the_next_transaction(db: Any, connection: Any) -> None:
    books = iter(connection.root["books"])
    next(books)
    with db.transaction() as other:
        other.root["books"][1].title = other.root["books"][2].title = "new"
    assert next(books).title == "old"
    connection.sync()
    assert next(books).title == "new"


def test_flushed_change_takes_precedence_over_a_prefetched_record(connection: Any) -> None:
    connection.root["books"][1].title = "new"
    connection.savepoint()
    connection.cache.minimize()
    assert [book.title for book in connection.root["books"].find()[:3]] == ["old", "new", "old"]


def test_abandoned_queries_retain_few_records(connection: Any) -> None:
    for price in range(0, BOOKS, 20):
        next(iter(connection.root["books"].find(price=at_least(price))))
    assert len(connection.snapshot._read_ahead_records) <= MAX_READ_AHEAD_RECORDS + 20


def test_wrapping_storage_is_not_bypassed(tmp_path: Path) -> None:
    with open_database(ZlibStorage(ClientStorage(f"embedded:{tmp_path}/db"))) as db:
        fill(db)
        with db.transaction() as connection:
            connection.cache.minimize()
            assert [book.isbn for book in connection.root["books"]] == list(range(BOOKS))
