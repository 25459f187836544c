"""Indexes stay consistent when a member or a collection that they depend on no longer exists."""

import pytest
import transaction
from persistent.list import PersistentList
from raftstorage.client import BackupStorage, POSKeyError
from raftstorage.client import open as open_database
from raftstorage.client.backup.archive import Archive
from raftstorage.client.backup.locations import open_store
from raftstorage.client.collections import Collection, each
from raftstorage.ops.backups.writer import back_up

from tests.unit.client.collections.library import Book

pytestmark = pytest.mark.integration


@pytest.fixture
def db(db_address):
    with open_database(db_address) as db:
        with db.transaction() as connection:
            books = connection.root.books = Collection(Book, key="isbn", indexes=["price", each("tags")])
            books.update(Book(number, price=number, tags=PersistentList(["a"])) for number in range(3))
        yield db
        assert db.run(lambda connection: connection.root.books.check()) == []


def collect(db, garbage):
    db.pack()
    with pytest.raises(POSKeyError):
        db.storage.load(garbage._p_oid)
    db.run(lambda connection: connection.cache.minimize())


def isbns(db, **conditions):
    return db.run(lambda connection: sorted(book.isbn for book in connection.root.books.find(**conditions)))


def test_undo_of_a_shared_list_skips_an_owner_that_was_collected(db):
    with db.transaction() as connection:
        books = connection.root.books
        owner = books.add(Book(9, tags=books[0].tags))
    db.run(lambda connection: connection.root.books.remove(9))
    collect(db, owner)
    db.run(lambda connection: connection.root.books[0].tags.append("b"))
    assert isbns(db, tags="b") == [0]
    db.undo(db.storage.lastTransaction())
    assert (isbns(db, tags="a"), isbns(db, tags="b")) == ([0, 1, 2], [])


def test_undo_of_a_member_skips_a_collection_that_was_collected(db):
    with db.transaction() as connection:
        offers = connection.root.offers = Collection(Book, indexes=["price"])
        offers.add(connection.root.books[1])
    with db.transaction() as connection:
        del connection.root()["offers"]
    collect(db, offers)
    with db.transaction() as connection:
        connection.root.books[1].price = 50
    db.undo(db.storage.lastTransaction())
    assert (isbns(db, price=1), isbns(db, price=50)) == ([1], [])


def test_a_collected_collection_is_reverted_from_a_backup(db, tmp_path):
    back_up(Archive(open_store(f"{tmp_path}/backup")), db.storage.cluster)
    with db.transaction() as connection:
        books = connection.root().pop("books")
    collect(db, books)
    with (
        open_database(BackupStorage(f"{tmp_path}/backup")) as backup,
        backup.transaction() as past,
        db.transaction() as connection,
    ):
        connection.root.books = connection.revert(past.root.books)
    assert (isbns(db, tags="a"), isbns(db, price=1)) == ([0, 1, 2], [1])


def test_a_former_member_with_stale_index_state_is_not_indexed_again(db):
    with db.transaction() as connection:
        # Mock a collection that has lost a member without a change of the member's record.
        index_set, book = connection.root.books.index_set(), connection.root.books[1]
        connection.root.former = index_set.members.pop(int.from_bytes(book._p_oid))
        index_set.counts[0].change(-1)
    with db.transaction() as connection:
        connection.root.former.price = 2
    assert (isbns(db, tags="a"), isbns(db, price=2)) == ([0, 2], [2])
    assert db.run(lambda connection: connection.root.former.price) == 2


def test_a_member_that_an_undo_has_deleted_counts_as_unreferenced(db):
    with db.connect(transaction.TransactionManager()) as connection:
        book = connection.root.books.add(Book(9))
        connection.transaction_manager.commit()
        db.undo(db.storage.lastTransaction())
        connection.transaction_manager.begin()
        with pytest.raises(POSKeyError):
            book._p_activate()
        connection.root.books.require_unreferenced(book, ())
        assert not connection.has_changes
    assert isbns(db) == [0, 1, 2]
