"""What `raftstorage revert` overwrites, and the targets that it refuses."""

import pytest
from persistent.mapping import PersistentMapping
from raftstorage.client import open as open_database
from raftstorage.proto.tids import format_tid_time

from tests.support.ledger import run
from tests.unit.node.databases import write


class Folder(PersistentMapping):
    is_closed = False

    def __setitem__(self, key, value):
        if self.is_closed:
            raise ValueError("the folder is closed")
        super().__setitem__(key, value)


@pytest.fixture
def db(db_address):
    with open_database(db_address, consistency="linearizable") as db:
        yield db


def test_a_time_selects_the_state_at_that_time(db, db_address):
    write(db, page=Folder(text="good"))
    at = format_tid_time(db.storage.lastTransaction())
    with db.transaction() as connection:
        connection.root["page"]["text"], connection.root["order"] = "bad", "paid"
    run("revert", "page", "--at", at, "--database", db_address)
    with db.transaction() as connection:
        assert (connection.root["page"]["text"], connection.root["order"]) == ("good", "paid")


def test_a_target_that_cannot_be_put_back_changes_nothing(db, db_address):
    write(db, deleted=Folder(page=Folder()), closed=Folder(page=Folder(text="good")), count=1)
    at = db.storage.lastTransaction().hex()
    with db.transaction() as connection:
        del connection.root()["deleted"]
        connection.root["closed"].pop("page")["text"] = "bad"
        connection.root["closed"].is_closed = True
    before = db.storage.lastTransaction()
    for path, status, message in [
        ("deleted.page", 1, "deleted no longer exists"),
        ("closed.page", 1, "the folder is closed"),
        ("count", 1, "not a persistent object"),
        ("0x7777777", 1, "is missing"),
        ("0xpage", 2, "invalid object id"),
    ]:
        assert message in run("revert", path, "--at", at, "--database", db_address, status=status)
    assert db.storage.cluster.read_point() == before
