"""Transactions that change different records, although each affects the other's index entries."""

from unittest.mock import Mock

import pytest
import transaction
from persistent.list import PersistentList
from raftstorage.client import ConflictError, UndoError
from raftstorage.client import open as open_database
from raftstorage.client.collections import Collection, StillReferred, each
from raftstorage.client.collections.indexing import maintenance

from tests.support.commits import commit_connection
from tests.unit.client.collections.invoices import Thing


@pytest.fixture
def things(connection):
    things = connection.root.things = Collection(Thing, key="number", indexes=["value", each("tags")])
    things.update(Thing(number=n, value=n, note=n, tags=PersistentList()) for n in range(3))
    connection.root.first = things[0]
    commit_connection(connection)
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
    commit_connection(connection)
    other.sync()
    other.root.first.tags.append("new")
    things.add(connection.root.first)
    winner, loser = (connection, other)[::order]
    commit_connection(winner)
    with pytest.raises(ConflictError):
        commit_connection(loser)


def test_undoing_a_change_of_a_list_reindexes_an_owner_that_was_added_since(connection, things):
    things.remove(0)
    commit_connection(connection)
    connection.root.first.tags.append("new")
    tid = commit_connection(connection)
    things.add(connection.root.first)
    commit_connection(connection)
    for expected in (0, 1):  # undo, then redo
        connection.db().undo(tid)
        connection.sync()
        assert things.find(tags="new").count() == expected
        tid = connection.db().storage.lastTransaction()


def edit_value(things):
    things[1].value = 7777


def index_notes(things):
    things.declare(key="number", indexes=["note"])
    commit_connection(things._p_jar)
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
    tid = commit_connection(connection)
    reverted(things)
    commit_connection(connection)
    with connection.db().at(tid) as past:
        connection.revert(past.root.things)
    other.sync()
    concurrent(other.root.things)
    commit_connection(other)
    with pytest.raises(ConflictError):
        commit_connection(connection)


@pytest.fixture
def orders(connection, things):
    orders = connection.root.orders = Collection(Thing, indexes=["thing"], protects=["thing"])
    orders.add(Thing(thing=things[0]))
    commit_connection(connection)
    return orders


@pytest.mark.parametrize("ordered", [0, 1])
def test_a_replay_removes_a_member_together_with_its_referrers(connection, things, orders, other, ordered):
    orders.find().delete()
    things.remove(0)
    other.sync()
    other.root.orders.add(Thing(thing=other.root.things[ordered]))
    commit_connection(other)
    if ordered == 0:
        with pytest.raises(StillReferred):
            commit_connection(connection)
    else:
        commit_connection(connection)
        assert (len(things), len(orders), orders.check()) == (2, 1, [])


def test_an_undo_removes_a_member_together_with_its_referrers(connection, things, orders):
    orders.add(Thing(thing=things.add(Thing(number=9))))
    first = commit_connection(connection)
    orders.add(Thing(thing=things[9]))
    second = commit_connection(connection)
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
    commit_connection(connection)
    other.sync()
    other.root.labels.add(Thing(thing=other.root.first))
    commit_connection(other)
    if is_concurrent:
        things.remove(0)
    else:
        connection.sync()
    with pytest.raises(StillReferred):
        commit_connection(connection) if is_concurrent else things.remove(0)


def test_a_replay_sees_a_new_reference_from_a_member_that_both_changed(connection, things, other):
    orders = connection.root.orders = Collection(Thing, indexes=["thing", each("tags")], protects=["thing"])
    order = orders.add(Thing(thing=things[0], tags=PersistentList()))
    order.thing = None
    commit_connection(connection)
    other.sync()
    other.get(order._p_oid).thing = other.root.first
    commit_connection(other)
    order.tags.append("new")
    things.remove(0)
    with pytest.raises((ConflictError, StillReferred)):
        commit_connection(connection)


def test_undoing_the_creation_of_a_collection_keeps_later_members(connection, things):
    db = connection.db()
    created = db.storage.lastTransaction()
    things.add(Thing(number=9))
    added = commit_connection(connection)
    with pytest.raises(UndoError, match="later transactions added"):
        db.undo(created)
    db.undo(added, created)
    db.undo(db.storage.lastTransaction())
    connection.sync()
    assert len(things) == 4


class Label(Thing):
    def __hash__(self):
        return hash(self.name)


def test_replay_and_redo_of_a_member_that_cannot_be_unpickled_alone(connection, things, other):
    other.root.things.update(Thing(number=n) for n in range(10, 200))
    commit_connection(other)
    things.add(Thing(number=9, labels={Label(name="new")}))
    db = connection.db()
    db.undo(commit_connection(connection))
    db.undo(db.storage.lastTransaction())
    connection.sync()
    assert [label.name for label in things[9].labels] == ["new"]


def test_replay_of_a_member_that_a_revert_has_recreated(connection, things, other):
    things.add(Thing(number=9))
    connection.db().undo(tid := commit_connection(connection))
    connection.sync()
    other.root.things.update(Thing(number=n) for n in range(10, 200))
    commit_connection(other)
    with connection.db().at(tid) as past:
        things.add(connection.revert(past.root.things[9]))
    commit_connection(connection)
    assert 9 in things


class Stock(Thing):
    def _p_resolveConflict(self, old, theirs, ours):
        count = theirs["count"] + ours["count"] - old["count"]
        return {"number": old["number"], "count": count, "value": "available" if count else "sold out"}


@pytest.mark.parametrize("count", [2, 3])
def test_a_merge_keeps_derived_attributes_indexed_and_members_protected(connection, things, orders, other, count):
    orders.add(Thing(thing=things.add(Stock(number=9, count=count, value="available"))))
    commit_connection(connection)
    other.sync()
    other.root.things[9].count -= 1
    commit_connection(other)
    things[9].count -= 1
    with pytest.raises(ConflictError if count == 2 else StillReferred):
        commit_connection(connection)
        things.remove(9)


class AppendOnlyList(PersistentList):
    def _p_resolveConflict(self, old, theirs, ours):
        return {**ours, "data": theirs["data"] + ours["data"][len(old["data"]) :]}


@pytest.mark.parametrize("order", [1, -1])
@pytest.mark.parametrize("is_tracked", [False, True])
def test_assigning_a_list_conflicts_with_a_change_of_it(connection, things, other, order, is_tracked):
    things[0].drafts = AppendOnlyList()
    if is_tracked:
        things.declare(key="number", indexes=[each("tags"), each("drafts")])
    commit_connection(connection)
    things.rebuild()
    connection.sync()
    other.sync()
    other.root.first.drafts.append("new")
    things[0].tags = things[0].drafts
    winner, loser = (connection, other)[::order]
    commit_connection(winner)
    with pytest.raises(ConflictError):
        commit_connection(loser)


@pytest.mark.parametrize("outer", [list, tuple, PersistentList])
def test_a_text_index_follows_nested_lists(connection, outer):
    pages = connection.root.pages = Collection(Thing, text=["lines"])
    page = pages.add(Thing(lines=outer([PersistentList(["old"])])))
    commit_connection(connection)
    page.lines[0][0] = "new"
    commit_connection(connection)
    assert (list(pages.search("new")), pages.check()) == ([page], [])


def test_a_stored_object_is_added_once_to_a_collection_that_was_just_attached(connection, things):
    chosen = Collection(Thing, key="number")
    member = chosen.add(things[0])
    connection.root.chosen = chosen
    assert member in chosen
    chosen.add(member)
    assert len(chosen) == 1
    chosen.remove(member)
    commit_connection(connection)
    assert list(chosen) == []


@pytest.mark.parametrize("order", [1, -1])
def test_assigning_a_nested_list_conflicts_with_a_change_of_it(connection, other, order):
    pages = connection.root.pages = Collection(Thing, text=["lines"])
    footer = connection.root.footer = PersistentList(["old"])
    page = pages.add(Thing(lines=[footer]))
    page.lines = []
    commit_connection(connection)
    other.sync()
    other.root.footer.append("new")
    page.lines = [footer]
    winner, loser = (connection, other)[::order]
    commit_connection(winner)
    with pytest.raises(ConflictError):
        commit_connection(loser)


@pytest.mark.integration
def test_a_replay_conflicts_if_an_undo_has_deleted_its_member(tmp_path):
    with open_database(f"embedded:{tmp_path}") as db, db.connect(transaction.TransactionManager()) as connection:
        things = connection.root.things = Collection(Thing, key="number", indexes=["value", each("tags")])
        things.update(Thing(number=n, value=n) for n in range(3))
        commit_connection(connection)
        member = things.add(Thing(number=9, value=9, tags=PersistentList()))
        created = commit_connection(connection)
        member.value = 10
        connection.savepoint()  # records are then sent in oid order, so the first conflict is in an index
        db.undo(created)
        with pytest.raises(ConflictError):
            commit_connection(connection)
        connection.abort()


@pytest.mark.integration
def test_a_second_replay_stores_a_counter_that_only_the_first_replay_left_out(db_address, monkeypatch):
    def split_leaves(start):
        rival.run(lambda other: other.root.things.update(Thing(number=start + n) for n in range(200)))

    def choose(counters):
        if counters[0]._p_jar.db() is rival:
            return counters[-1]
        if len(choices) == 2:  # during the first replay
            split_leaves(1000)
        return counters[choices.pop()]

    choices = [0, 1, 0]
    monkeypatch.setattr(maintenance, "random", Mock(choice=choose))
    with open_database(db_address) as db, open_database(db_address) as rival:
        rival.run(lambda other: setattr(other.root, "things", Collection(Thing, key="number")))
        with db.transaction() as connection:
            connection.root.things.add(Thing(number=5000))
            split_leaves(0)
        with db.transaction() as connection:
            assert (choices, len(connection.root.things), connection.root.things.check()) == ([], 401, [])
