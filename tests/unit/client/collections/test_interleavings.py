"""Transactions that change different records, although each affects the other's index entries."""

import pytest
import transaction
from persistent.list import PersistentList
from raftstorage.client import ConflictError, UndoError
from raftstorage.client.collections import Collection, StillReferred, each

from tests.unit.client.collections.invoices import Thing


def commit(connection):
    connection.transaction_manager.commit()
    return connection.db().storage.lastTransaction()


@pytest.fixture
def things(connection):
    things = connection.root.things = Collection(Thing, key="number", indexes=["value", each("tags")])
    things.update(Thing(number=n, value=n, note=n, tags=PersistentList()) for n in range(3))
    connection.root.first = things[0]
    commit(connection)
    yield things
    connection.sync()
    assert things.check() == []


@pytest.fixture
def other(connection, things):
    with connection.db().connect(transaction.TransactionManager()) as opened:
        yield opened
        opened.abort()


@pytest.mark.parametrize("order", [1, -1])
def test_adding_a_former_member_conflicts_with_a_change_of_its_list(connection, things, other, order):
    things.remove(0)
    commit(connection)
    other.sync()
    other.root.first.tags.append("new")
    things.add(connection.root.first)
    winner, loser = (connection, other)[::order]
    commit(winner)
    with pytest.raises(ConflictError):
        commit(loser)


def test_undoing_a_change_of_a_list_reindexes_an_owner_that_was_added_since(connection, things):
    things.remove(0)
    commit(connection)
    connection.root.first.tags.append("new")
    tid = commit(connection)
    things.add(connection.root.first)
    commit(connection)
    for expected in (0, 1):  # undo, then redo
        connection.db().undo(tid)
        connection.sync()
        assert things.find(tags="new").count() == expected
        tid = connection.db().storage.lastTransaction()


def edit_value(things):
    things[1].value = 7777


def index_notes(things):
    things.declare(key="number", indexes=["note"])
    commit(things._p_jar)
    things.rebuild()


@pytest.mark.parametrize(
    ("reverted", "concurrent"),
    [
        (lambda things: things.update(Thing(number=n, value=n) for n in range(500, 1000)), edit_value),
        (lambda things: things.declare(key="number"), edit_value),
        (lambda things: setattr(things[0], "note", 99), index_notes),
        (lambda things: things.remove(0), lambda things: things._p_jar.root.first.tags.append("new")),
    ],
    ids=["new leaves", "dropped index", "new index", "former member"],
)
def test_reverting_a_collection_conflicts_with_its_writers(connection, things, other, reverted, concurrent):
    things.update(Thing(number=n, value=n) for n in range(3, 500))
    tid = commit(connection)
    reverted(things)
    commit(connection)
    with connection.db().at(tid) as past:
        connection.revert(past.root.things)
    other.sync()
    concurrent(other.root.things)
    commit(other)
    with pytest.raises(ConflictError):
        commit(connection)


@pytest.fixture
def orders(connection, things):
    orders = connection.root.orders = Collection(Thing, indexes=["thing"], protects=["thing"])
    orders.add(Thing(thing=things[0]))
    commit(connection)
    return orders


@pytest.mark.parametrize("ordered", [0, 1])
def test_a_replay_removes_a_member_together_with_its_referrers(connection, things, orders, other, ordered):
    orders.find().delete()
    things.remove(0)
    other.sync()
    other.root.orders.add(Thing(thing=other.root.things[ordered]))
    commit(other)
    if ordered == 0:
        with pytest.raises(StillReferred):
            commit(connection)
    else:
        commit(connection)
        assert (len(things), len(orders), orders.check()) == (2, 1, [])


def test_an_undo_removes_a_member_together_with_its_referrers(connection, things, orders):
    orders.add(Thing(thing=things.add(Thing(number=9))))
    first = commit(connection)
    orders.add(Thing(thing=things[9]))
    second = commit(connection)
    with pytest.raises(UndoError, match="refer to it"):
        connection.db().undo(first)
    connection.db().undo(second)
    connection.db().undo(first)
    connection.sync()
    assert (len(things), len(orders), orders.check()) == (3, 1, [])


@pytest.mark.parametrize("is_concurrent", [False, True])
def test_a_unique_index_can_be_a_foreign_key(connection, things, other, is_concurrent):
    labels = connection.root.labels = Collection(Thing, unique=["thing"], protects=["thing"])
    labels.remove(labels.add(Thing(thing=things[0])))
    labels.add(Thing(thing=things[1]))
    commit(connection)
    other.sync()
    other.root.labels.add(Thing(thing=other.root.first))
    commit(other)
    if is_concurrent:
        things.remove(0)
    else:
        connection.sync()
    with pytest.raises(StillReferred):
        commit(connection) if is_concurrent else things.remove(0)
