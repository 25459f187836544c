"""Declarations that change while transactions are open, before an undo, or when members do not fit them yet."""

from contextlib import suppress

import pytest
from persistent.list import PersistentList
from raftstorage.client import ConflictError, UndoError
from raftstorage.client import open as open_database
from raftstorage.client.collections import Collection, NotUnique, auto, each, nocase
from raftstorage.client.collections.indexing import repair

from tests.unit.client.collections.invoices import Thing


@pytest.fixture
def db():
    with open_database("memory:") as db:
        with db.transaction() as connection:
            things = connection.root["things"] = Collection(Thing)
            things.update(Thing(name=name, value=name, tags=PersistentList(), group=1) for name in "abc")
        yield db
        assert run(db, Collection.check) == []


def run(db, function):
    with db.transaction() as connection:
        return function(connection.root["things"])


def declare(db, *, rebuild=True, **declaration):
    run(db, lambda things: things.declare(**declaration))
    if rebuild:
        run(db, Collection.rebuild)


def edit(things):
    things.find().first().value = "new"


CHANGES = pytest.mark.parametrize(
    ("earlier", "later"),
    [
        ({}, {"indexes": ["value"]}),
        ({}, {"unique": [nocase("value")]}),
        ({}, {"indexes": [("value", "name")]}),
        ({}, {"text": ["value"]}),
        ({"text": ["name"]}, {"text": ["value"]}),
        ({"indexes": ["value"]}, {"key": "value"}),
    ],
    ids=str,
)


@CHANGES
def test_an_edit_that_spans_a_declaration_conflicts(db, earlier, later):
    declare(db, **earlier)
    with pytest.raises(ConflictError):
        run(db, lambda things: (edit(things), declare(db, **later)))


@CHANGES
def test_an_edit_that_precedes_a_declaration_can_be_undone(db, earlier, later):
    declare(db, **earlier)
    run(db, edit)
    tid = db.undo_log(0, 1)[0].tid
    declare(db, **later)
    try:
        db.undo(tid)
    except UndoError:
        assert "text" in earlier  # The rebuild has replaced the entry that the undo would restore.
    else:
        assert run(db, lambda things: things.find(value="a").count()) == 1


def test_a_member_comes_back_to_a_text_index_on_other_attributes(db):
    declare(db, text=["name"])
    run(db, edit)
    run(db, lambda things: things.find(name="a").delete())
    tid = db.undo_log(0, 1)[0].tid
    declare(db, text=["value"])
    db.undo(tid)
    assert run(db, lambda things: things.search("new").count()) == 1


def test_an_undo_cannot_restore_a_member_without_the_new_key(db):
    run(db, lambda things: things.find(name="a").delete())
    tid = db.undo_log(0, 1)[0].tid
    declare(db, key=auto("number"))
    with pytest.raises(UndoError, match="must not be None"):
        db.undo(tid)


def test_a_change_to_a_list_conflicts_with_its_redeclared_index(db):
    declare(db, indexes=[each("tags")])
    declare(db)
    with pytest.raises(ConflictError):
        run(db, lambda things: (things.find().first().tags.append("t"), declare(db, indexes=[each("tags")])))


def test_an_edit_that_spans_one_batch_of_a_rebuild_conflicts(db):
    """The member's recorded entry is left from a dropped index, so the batch has nothing to change in it."""
    declare(db, indexes=["value"])
    declare(db, rebuild=False)
    declare(db, indexes=["value"], rebuild=False)
    with pytest.raises(ConflictError):
        run(db, lambda things: (edit(things), run(db, lambda other: other.repair_member(other.find().first()))))


def test_a_removal_conflicts_with_a_redeclared_foreign_key(db):
    with db.transaction() as connection:
        owners = connection.root["owners"] = Collection(Thing)
        connection.root["things"].find().first().owner = owners.add(Thing())
    declare(db, indexes=["owner"], protects=["owner"])
    declare(db, indexes=["owner"])

    def remove_owner(things):
        things._p_jar.root["owners"].find().delete()
        declare(db, indexes=["owner"], protects=["owner"])

    with pytest.raises(ConflictError):
        run(db, remove_owner)


@pytest.mark.parametrize("earlier", [[], ["number", "group"]], ids=str)
@pytest.mark.parametrize(
    "later",
    [
        {"key": "number"},
        {"key": auto("number")},
        {"key": ("name", "number")},
        {"unique": ["group"]},
        {"indexes": ["items"]},
    ],
    ids=str,
)
def test_members_that_do_not_fit_a_new_index_remain_usable(db, earlier, later):
    def use(things):
        for thing in things:
            thing.value += "!"
            thing.items = [1]
        assert things.find(group=1).count() == 3
        if "key" in later:
            assert things.find(number=-1).count() == 0

    declare(db, indexes=earlier, text=["value"])
    declare(db, **later, text=["value"], rebuild=False)
    run(db, use)
    with suppress(TypeError, NotUnique):
        run(db, Collection.rebuild)
    run(db, use)


def test_an_index_of_items_can_become_a_unique_index_of_tuples(db):
    run(db, lambda things: things.update(Thing(path=path) for path in [(1, 2), (2, 1)]))
    declare(db, indexes=[each("path")])
    declare(db, unique=["path"])
    assert run(db, lambda things: things.find(path=(1, 2)).count()) == 1


def test_a_member_with_a_duplicate_is_not_lost_from_other_new_indexes(db):
    with pytest.raises(NotUnique):
        declare(db, unique=["group"], indexes=["value"])
    assert run(db, lambda things: things.find().distinct("value")) == ["a", "b", "c"]


def test_a_new_key_applies_to_new_members_at_once(db):
    declare(db, key="number", rebuild=False)
    run(db, lambda things: things.add(Thing(number=1)))
    for change in (lambda things: things.add(Thing()), lambda things: setattr(things[1], "number", None)):
        with pytest.raises(TypeError, match="must not be None"):
            run(db, change)
    with pytest.raises(TypeError, match=r"Correct .*Thing.* and rebuild again"):
        run(db, Collection.rebuild)


def test_a_rebuild_assigns_automatic_keys_around_the_existing_ones(db, monkeypatch):
    monkeypatch.setattr(repair, "BATCH_SIZE", 10)
    start = int.from_bytes(db.storage.new_oid()) + 30
    run(db, lambda things: things.update(Thing(number=start + each, group=2) for each in range(30)))
    declare(db, key=auto("number"), rebuild=False)
    assert run(db, lambda things: things.find(number=None).count()) == 3
    run(db, Collection.rebuild)
    assert run(db, lambda things: [things[thing.number] is thing for thing in things]) == [True] * 33
    assert run(db, lambda things: things.find(group=2).distinct("number")) == list(range(start, start + 30))
