"""Rebuilding the indexes of a collection keeps all of its members."""

import io

import pytest
from raftstorage.client.collections import Collection

from tests.unit.client.collections.library import Book


@pytest.fixture
def books(connection):
    books = connection.root["books"] = Collection(Book, key="isbn")
    books.update(Book(number) for number in range(5))
    connection.transaction_manager.commit()
    return books


def test_rebuild_corrects_the_size(connection, books):
    books._counts[0].change(2)
    connection.transaction_manager.commit()
    assert "add up to 7" in books.check()[0]
    books.rebuild()
    connection.transaction_manager.begin()
    assert (len(books), books.check()) == (5, [])


def test_import_reindexes_in_batches_without_losing_members(connection, books, monkeypatch):
    monkeypatch.setattr("raftstorage.client.collections.collection.REINDEX_BATCH_MEMBERS", 2)
    connection.export(books, file := io.BytesIO())
    file.seek(0)
    copy = connection.root["copy"] = connection.import_(file)
    connection.transaction_manager.commit()
    assert [copy[number].isbn for number in range(5)] == list(range(5))
    assert copy.check() == books.check() == []
