"""A transaction votes again after it has recomputed the indexes of a collection."""

from __future__ import annotations

from contextlib import closing

import pytest
from BTrees.Length import Length
from raftstorage.client import open as open_database
from raftstorage.client.collections import Collection
from transaction import TransactionManager
from ZODB.POSException import ReadConflictError

from tests.unit.client.collections.library import Book

pytestmark = pytest.mark.integration


def test_read_current_fails_for_a_conflict_that_an_earlier_vote_resolved(db_address: str) -> None:
    with open_database(db_address) as db:
        with db.transaction() as connection:
            connection.root["stock"] = Length(1)
            books = connection.root["books"] = Collection(Book, key="isbn", indexes=["title"])
            books.update(Book(number, f"{number:03}") for number in range(200))
        with closing(db.connect(TransactionManager())) as one, closing(db.connect(TransactionManager())) as other:
            for first, connection in enumerate((one, other), 1000):
                stock = connection.root["stock"]
                assert stock() == 1
                connection.readCurrent(stock)
                stock.change(-1)
                # Both transactions split the same index nodes, which causes a conflict that cannot be resolved.
                connection.root["books"].update(Book(isbn, f"1{isbn}") for isbn in range(first, first + 200, 2))
            one.transaction_manager.commit()
            try:
                with pytest.raises(ReadConflictError, match="readCurrent"):
                    other.transaction_manager.commit()
            finally:
                other.abort()
