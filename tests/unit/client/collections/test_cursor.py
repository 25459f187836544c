"""A loop over a query visits each member once, and reads lazily until an index changes."""

import asyncio

import pytest
import transaction
from raftstorage.client import open as open_database
from raftstorage.client import open_async
from raftstorage.client.collections import Collection, at_least, scan
from raftstorage.client.collections.query.cursor import Cursor

from tests.unit.client.collections.library import Book

COUNT = 400


def fill(connection):
    books = connection.root["books"] = Collection(Book, key="isbn", indexes=["price"], text=["title"])
    books.update(Book(number, "tea", price=number, shelf=1) for number in range(COUNT))


@pytest.fixture
def db():
    with open_database("memory:") as db:
        db.run(fill)
        yield db


@pytest.fixture
def connection(db):
    with db.connect(transaction.TransactionManager()) as connection:
        yield connection
        connection.abort()


@pytest.mark.parametrize("boundary", ["savepoint", "commit", "query"])
def test_members_that_move_forward_are_visited_once(connection, boundary):
    books, visited = connection.root["books"], []
    action = {
        "savepoint": connection.savepoint,
        "commit": connection.transaction_manager.commit,
        "query": books.find(price=0).count,
    }[boundary]
    for book in books.find(price=at_least(0))[: 2 * COUNT]:
        book.price += COUNT
        visited.append(book.isbn)
        if len(visited) % 50 == 0:
            action()
    assert visited == list(range(COUNT))


@pytest.mark.parametrize("source", [iter, lambda books: books.search("tea"), lambda books: books.find(shelf=1)])
def test_members_added_in_the_loop_are_not_visited(connection, source):
    books, visited = connection.root["books"], []
    for book in source(books):
        visited.append(book.isbn)
        assert book.isbn < COUNT
        books.add(Book(book.isbn + COUNT, "tea", shelf=1))
    assert sorted(visited) == list(range(COUNT))


def test_removed_and_rolled_back_members_are_skipped(connection):
    books = connection.root["books"]
    savepoint = connection.savepoint()
    books.add(Book(COUNT))
    loop = iter(books)
    assert next(loop).isbn == 0
    savepoint.rollback()
    del books[1], books[300]
    assert [book.isbn for book in loop] == [number for number in range(2, COUNT) if number != 300]


def test_changes_of_other_transactions_do_not_affect_a_loop_that_syncs(db, connection):
    loop = iter(connection.root["books"].find(price=at_least(0)))
    assert next(loop).isbn == 0
    with db.transaction() as other:
        other.root["books"][0].price, other.root["books"][300].price = COUNT, 0
    connection.sync()
    assert [book.isbn for book in loop] == list(range(1, COUNT))


def test_an_unindexed_condition_uses_the_values_from_the_start(connection):
    books = connection.root["books"]
    saved, unsaved, excluded = books[397], books[398], books[399]
    unsaved.title, excluded.shelf = "changed", 2
    loop = iter(books.find(shelf=1))
    next(loop)
    saved.shelf, unsaved.shelf, excluded.shelf = 2, 2, 1
    assert [book.isbn for book in loop] == list(range(1, COUNT - 1))


def test_an_unfinished_loop_does_not_read_the_rest(db, monkeypatch):
    materialized = []
    monkeypatch.setattr(Cursor, "materialize", materialized.append)
    with db.transaction() as connection:
        connection.cache.minimize()
        books = connection.root["books"]
        loop = iter(books.find(price=at_least(0)))
        next(loop).price = 5
        assert connection.cache.cache_non_ghost_count < 20
    assert materialized == []


def test_a_failure_to_read_the_rest_is_raised_by_the_loop(connection, monkeypatch):
    def fail(*args, **kwargs):
        raise OSError("mock failure")

    loop = iter(connection.root["books"].find(price=at_least(0)))
    next(loop).price = 5
    monkeypatch.setattr(scan, "locate_leaf", fail)
    connection.savepoint()
    with pytest.raises(OSError, match="mock failure"):
        list(loop)


def test_loops_in_async_transactions_visit_each_member_once():
    def raise_prices(connection):
        for book in connection.root["books"].find(price=at_least(0))[: 2 * COUNT]:
            book.price += COUNT
            connection.savepoint()

    async def main():
        async with await open_async("memory:") as db:
            await db.call(fill)
            await db.call(raise_prices)
            async with db.transaction() as connection:
                (books,) = await connection.load("books")
                for book in await connection.load(books.find(price=at_least(0))):
                    book.price += COUNT
                    await connection.call(lambda each: each.savepoint())
            return await db.call(lambda connection: [book.price for book in connection.root["books"]])

    assert asyncio.run(main()) == list(range(2 * COUNT, 3 * COUNT))
