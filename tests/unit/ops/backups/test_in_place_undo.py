"""The undo of an in-place restore keeps collections consistent with the commits that followed the restore."""

from __future__ import annotations

import pytest
from persistent import Persistent
from raftstorage.client import open as open_database
from raftstorage.client.backup.archive import Archive
from raftstorage.client.backup.locations import open_store
from raftstorage.client.collections import Collection
from raftstorage.ops.backups.backup_set import RestorePoint
from raftstorage.ops.backups.in_place import restore_in_place
from raftstorage.ops.backups.writer import back_up
from ZODB.POSException import UndoError

pytestmark = pytest.mark.integration


class Item(Persistent):
    def __init__(self, number, value=0):
        self.number, self.value = number, value


def declare(connection):
    connection.root["books"].declare(key="number", indexes=["value"])
    connection.transaction_manager.commit()
    connection.root["books"].rebuild()


def add(number):
    return lambda connection: connection.root["books"].add(Item(number))


def lend(connection):
    connection.root["loans"].add(Item(1, connection.root["books"][1]))


def remove(connection):
    connection.root["books"].remove(1)


@pytest.mark.parametrize(
    ("reverted", "later", "expected"),
    [
        (declare, add(3), None),
        (add(2), declare, None),
        (lend, remove, None),
        (remove, lend, None),
        (add(2), add(3), [0, 1, 2, 3]),
        (declare, lambda connection: connection.root().update(visits=1), [0, 1]),
    ],
)
def test_an_undo_is_refused_if_it_could_break_an_index_or_a_foreign_key(tmp_path, reverted, later, expected):
    with open_database(f"embedded:{tmp_path}/data", consistency="linearizable") as db:

        def commit(*changes):
            for change in changes:
                with db.connect() as connection:
                    change(connection)
                    connection.transaction_manager.commit()

        loans = Collection(Item, key="number", indexes=["value"], protects=["value"])
        commit(lambda connection: connection.root().update(books=Collection(Item, key="number"), loans=loans))
        commit(add(0), add(1))
        if lend in (reverted, later):  # only the first loan changes the book's record
            commit(lend, lambda connection: connection.root["loans"].remove(1))
        back_up(archive := Archive(open_store(f"{tmp_path}/backup")), db.storage.cluster)
        commit(reverted)
        tid = restore_in_place([(RestorePoint("1", archive, archive.manifest.last), db.storage.cluster)]).tid
        commit(later)
        if expected is None:
            with pytest.raises(UndoError, match="Restore in place again"):
                db.undo(tid)
        else:
            db.undo(tid)
            with db.transaction() as connection:
                books = connection.root["books"]
                assert (sorted(each.number for each in books.find(value=0)), books.check()) == (expected, [])
