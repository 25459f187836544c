"""Collections stay consistent when an in-place restore or a revert discards earlier work."""

from itertools import count, repeat

import pytest
from raftstorage.client import ConflictError
from raftstorage.client import open as open_database
from raftstorage.client.backup.archive import Archive
from raftstorage.client.backup.locations import open_store
from raftstorage.client.collections import Collection, StillReferred
from raftstorage.client.collections.indexing import repair
from raftstorage.ops.backups.backup_set import RestorePoint
from raftstorage.ops.backups.in_place import restore_in_place
from raftstorage.ops.backups.writer import back_up

from tests.unit.client.collections.invoices import Thing

pytestmark = pytest.mark.integration

#: A rebuild of `things` has a first transaction, one for the index's stale entries, three batches and a last one.
FIRST_BATCH, FINISH = 2, 5


@pytest.fixture
def db(tmp_path, monkeypatch):
    monkeypatch.setattr(repair, "_batch_sizes", lambda: repeat(4))
    with open_database(f"embedded:{tmp_path}/data", consistency="linearizable") as db:
        with db.transaction() as connection:
            owners = connection.root.owners = Collection(Thing)
            connection.root.things = Collection(Thing)
            connection.root.things.update(Thing(owner=owners.add(Thing())) for _ in range(10))
        run(db, lambda things: things.declare(indexes=["owner"]))
        yield db
        assert run(db, Collection.check) == []


def run(db, function):
    return db.run(lambda connection: function(connection.root.things))


def is_ready(things):
    return things.index_set().indexes["owner"].is_ready


def restore(db, tid, tmp_path):
    back_up(archive := Archive(open_store(f"{tmp_path}/backup")), db.storage.cluster)
    restore_in_place([(RestorePoint("1", archive, tid), db.storage.cluster)])


def revert(db, tid, tmp_path):
    with db.at(tid) as past, db.transaction() as connection:
        connection.revert(past.root.things)


def rebuild(db, on_transaction):
    """Rebuild, and call `on_transaction` with the number of each attempted transaction, after it has begun."""
    numbers = count()

    def interleave(function):
        return db.run(lambda connection: (on_transaction(next(numbers)), function(connection))[1])

    repair.rebuild(interleave, run(db, lambda things: things._p_oid))


@pytest.mark.parametrize("rewind", [restore, revert])
@pytest.mark.parametrize(("target", "moment"), [(0, FINISH - 1), (FIRST_BATCH + 1, FINISH)])
def test_a_rebuild_repeats_the_batches_that_were_reverted(db, tmp_path, rewind, target, moment):
    tids = []

    def on_transaction(number):
        tids.append(db.storage.lastTransaction())
        if number == moment:
            rewind(db, tids[target], tmp_path)

    rebuild(db, on_transaction)
    assert run(db, lambda things: (is_ready(things), things.check())) == (True, [])


def test_a_rebuild_that_is_always_reverted_gives_up(db, tmp_path):
    tid = db.storage.lastTransaction()
    with pytest.raises(ConflictError, match="rebuild again"):
        rebuild(db, lambda number: number % 3 or revert(db, tid, tmp_path))
    assert not run(db, is_ready)


def test_a_foreign_key_that_is_declared_during_a_rebuild_covers_all_members(db):
    def protect(things):
        things.declare(indexes=["owner"], protects=["owner"])

    rebuild(db, lambda number: number == FIRST_BATCH + 1 and run(db, protect))
    with db.transaction() as connection:
        for thing in connection.root.things:
            with pytest.raises(StillReferred):
                connection.root.owners.remove(thing.owner)


def test_adding_a_member_that_a_restore_dropped_survives_an_index_conflict(db, tmp_path):
    run(db, Collection.rebuild)
    tid = db.storage.lastTransaction()
    oid = run(db, lambda things: things.add(Thing())._p_oid)
    restore(db, tid, tmp_path)
    sizes = iter([200, 0])

    def add_again(things):
        things.add(things._p_jar.get(oid))
        run(db, lambda other: other.update(Thing() for _ in range(next(sizes))))

    run(db, add_again)
    assert run(db, lambda things: things._p_jar.get(oid) in things)
