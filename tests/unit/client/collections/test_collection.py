"""After any change to its members, a collection's indexes equal freshly built indexes."""

from __future__ import annotations

import pickle
import sys
import types
from collections.abc import Iterator
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from pathlib import Path
from threading import Thread
from typing import Any
from zoneinfo import ZoneInfo

import pytest
import ZODB
from persistent import Persistent
from persistent.list import PersistentList
from persistent.mapping import PersistentMapping
from raftstorage.client import ClientStorage, ConflictError, Database, UndoError
from raftstorage.client import open as open_database
from raftstorage.client.collections import Collection, NotUnique, StillReferred, each
from raftstorage.client.objects.records.index_state import INDEXED, set_index_state
from ZODB.FileStorage import FileStorage

from tests.unit.client.collections.library import Author, Book
from tests.unit.client.collections.random_changes import Library

pytestmark = pytest.mark.integration


@pytest.fixture
def db_address(tmp_path: Path) -> str:
    return f"embedded:{tmp_path}/db"


@pytest.fixture
def db(db_address: str) -> Iterator[Database]:
    with open_database(db_address) as db:
        with db.transaction() as connection:
            connection.root["books"] = Collection(
                Book, key="isbn", unique=["slug"], indexes=["title", "author", each("tags")], text=["blurb"]
            )
        yield db


@pytest.mark.parametrize("seed", range(8))
def test_indexes_are_consistent_after_random_changes(db_address: str, seed: int) -> None:
    with open_database(db_address) as db:
        library = Library(db, seed)
        try:
            for _ in range(40):
                library.step()
                assert library.problems() == [], library.done
        finally:
            library.close()


def test_a_changed_attribute_is_found_after_and_before_the_commit(db: Database) -> None:
    with db.transaction() as connection:
        connection.root["books"].add(Book(1, "Zebra"))
    with db.transaction() as connection:
        books = connection.root["books"]
        books[1].title = "Ant"
        assert books.find(title="Ant").count() == 1
        assert books.find(title="Zebra").count() == 0
    with db.transaction() as connection:
        assert connection.root["books"].find(title="Ant").one().isbn == 1


@pytest.mark.parametrize("also", ["add", "remove"])
def test_changed_attribute_is_found_despite_concurrent_adds_and_removals(db: Database, also: str) -> None:
    """The concurrent transactions change the same index leaf."""
    with db.transaction() as connection:
        connection.root["books"].update(Book(number, f"{number:03}") for number in range(120))
    with db.transaction() as connection:
        books = connection.root["books"]
        books[7].title = "999"
        if also == "add":
            books.add(Book(1000, "998"))
        else:
            books.remove(books[119])
    with db.transaction() as connection:
        connection.cache.minimize()
        assert connection.root["books"].find(title="999").count() == 1
        assert connection.root["books"].check() == []


def test_members_of_a_new_collection_may_change_before_the_commit(db: Database) -> None:
    with db.transaction() as connection:
        connection.root["new"] = Collection(Book, indexes=["title"])
        book = connection.root["new"].add(Book(1, "before"))
        book.title = "after"
    with db.transaction() as connection:
        connection.cache.minimize()
        assert connection.root["new"].check() == []
        assert connection.root["new"].find(title="after").count() == 1


@pytest.mark.parametrize("kind", [PersistentList, lambda tags: PersistentMapping(dict.fromkeys(tags))])
def test_change_of_a_persistent_container_is_indexed(db: Database, kind: Any) -> None:
    with db.transaction() as connection:
        connection.root["books"].add(Book(1, tags=kind(["a"])))
    with db.transaction() as connection:
        tags = connection.root["books"][1].tags
        if isinstance(tags, PersistentList):
            tags.append("b")
        else:
            tags["b"] = None
    with db.transaction() as connection:
        assert connection.root["books"].find(tags="b").count() == 1


def test_concurrent_adds_do_not_conflict(db: Database) -> None:
    conflicts = []

    def add(worker: int) -> None:
        for number in range(30):
            try:
                with db.transaction() as connection:
                    connection.root["books"].add(
                        Book(100 * number + worker, f"{number}", tags=("a",), blurb="words")
                    )
            except ConflictError as error:
                conflicts.append(error)

    threads = [Thread(target=add, args=(worker,)) for worker in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert conflicts == []
    with db.transaction() as connection:
        assert len(connection.root["books"]) == 120
        assert connection.root["books"].check() == []


def test_uniqueness_holds_under_concurrent_writers(db: Database) -> None:
    import transaction

    managers = [transaction.TransactionManager() for _ in range(2)]
    connections = [db.connect(manager) for manager in managers]
    for number, connection in enumerate(connections):
        connection.root["books"].add(Book(number, slug="the-same"))
    managers[0].commit()
    with pytest.raises(NotUnique, match="slug 'the-same'"):
        managers[1].commit()
    managers[1].abort()
    for connection in connections:
        connection.close()


def test_unique_values_can_be_swapped_and_several_have_none(db: Database) -> None:
    with db.transaction() as connection:
        connection.root["books"].update([Book(1, slug="a"), Book(2, slug="b"), Book(3), Book(4)])
    with db.transaction() as connection:
        one, two = connection.root["books"][1], connection.root["books"][2]
        one.slug, two.slug = two.slug, one.slug
    with db.transaction() as connection:
        books = connection.root["books"]
        assert (books.find(slug="a").one().isbn, books.find(slug=None).count()) == (2, 2)
        with pytest.raises(NotUnique):
            books.add(Book(1))
        assert len(books) == 4


def test_an_indexed_change_can_be_undone_after_many_others(db: Database) -> None:
    with db.transaction() as connection:
        connection.root["books"].add(Book(1, "before"))
    with db.transaction("to undo") as connection:
        connection.root["books"][1].title = "after"
    for number in range(2, 200):
        with db.transaction() as connection:
            connection.root["books"].add(Book(number, f"after {number}"))
    (change,) = [change for change in db.undo_log(0, 1000) if change.description == "to undo"]
    db.undo(change.tid)
    with db.transaction() as connection:
        books = connection.root["books"]
        assert books.find(title="before").one().isbn == 1
        assert books.check() == []


def test_referenced_objects_can_be_protected(db: Database) -> None:
    with db.transaction() as connection:
        root = connection.root
        root["authors"] = Collection(Author, key="name")
        root["novels"] = Collection(Book, indexes=["author"], protects=["author"])
        ada = root["authors"].add(Author("Ada"))
        root["novels"].add(Book(1, author=ada))
    with db.transaction() as connection:
        authors, novels = connection.root["authors"], connection.root["novels"]
        with pytest.raises(StillReferred, match="author"):
            authors.remove(authors["Ada"])
        for novel in novels:
            novel.author = None
        authors.remove(authors["Ada"])
        assert len(authors) == 0


def test_undo_does_not_restore_a_reference_to_a_removed_object(db: Database) -> None:
    with db.transaction() as connection:
        root = connection.root
        root["authors"] = Collection(Author, key="name")
        root["novels"] = Collection(Book, key="isbn", indexes=["author"], protects=["author"])
        root["novels"].add(Book(1, author=root["authors"].add(Author("Ada"))))
    with db.transaction() as connection:
        connection.root["novels"][1].author = None
    tid = db.undo_log()[0].tid
    with db.transaction() as connection:
        connection.root["authors"].remove(connection.root["authors"]["Ada"])
    with pytest.raises(UndoError, match="has since been removed"):
        db.undo(tid)
    with db.transaction() as connection:
        assert connection.root["novels"][1].author is None


class Ticket(Persistent):
    priority = 2


class Incident(Ticket):
    priority = 1


def test_a_default_of_the_class_is_found(db: Database, monkeypatch: pytest.MonkeyPatch) -> None:
    """This also holds if another version of the class has a different default."""
    with db.transaction() as connection:
        connection.root["tickets"] = Collection(Ticket, indexes=["priority"])
        connection.root["tickets"].update([Ticket(), Incident()])
    monkeypatch.setattr(Ticket, "priority", 3)
    with db.transaction() as connection:
        connection.cache.minimize()
        tickets = connection.root["tickets"]
        for priority in (1, 2, 3):
            assert list(tickets.find(priority=priority)) == [each for each in tickets if each.priority == priority]
        assert tickets.find(priority=2).count() == 1
        assert tickets.check() == []


def test_unstored_default_is_detected_and_repaired(db: Database) -> None:
    with db.transaction() as connection:
        connection.root["tickets"] = Collection(Ticket)
        connection.root["tickets"].update([Ticket(), Incident()])
    with db.transaction() as connection:
        assert connection.root["tickets"].declare(indexes=["priority"])
    with db.transaction() as connection:
        connection.root["tickets"].rebuild()
    with db.transaction() as connection:
        assert connection.root["tickets"].check() == []
        assert connection.root["tickets"].find(priority=1).count() == 1


def test_repeated_dst_hour_is_found(db: Database) -> None:
    with db.transaction() as connection:
        connection.root["books"].add(Book(1, "x"))
        connection.root["dated"] = Collection(Book, indexes=["published"])
        due = datetime(2026, 10, 25, 2, 30, tzinfo=ZoneInfo("Europe/Berlin"), fold=1)
        connection.root["dated"].add(Book(2, published=due))
    with db.transaction() as connection:
        connection.cache.minimize()
        dated = connection.root["dated"]
        assert dated.find(published=next(iter(dated)).published).count() == 1
        assert dated.check() == []


def test_program_without_the_class_maintains_the_indexes(db_address: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Examples of such programs are `raftstorage shell` and an import."""
    module = types.ModuleType("tests.gone")
    module.Book = type("Book", (Persistent,), {"__module__": "tests.gone"})  # type: ignore[attr-defined]
    with monkeypatch.context() as context, open_database(db_address) as db:
        context.setitem(sys.modules, "tests.gone", module)
        with db.transaction() as connection:
            book = module.Book()
            book.tags = PersistentList("a")
            connection.root["books"] = Collection(module.Book, indexes=[each("tags")])
            connection.root["books"].add(book)
    with open_database(db_address) as db:
        with db.transaction() as connection:
            (tags,) = [part for part in map(connection.get, every_id(connection)) if type(part) is PersistentList]
            tags.append("b")
        with db.transaction() as connection:
            assert connection.root["books"].find(tags="b").count() == 1
            assert connection.root["books"].check() == []


def every_id(connection: Any) -> list[bytes]:
    from raftstorage.client.storage.read.prefetch import prefetch_by_depth

    return prefetch_by_depth(connection, b"\0" * 8, 20)


def test_changes_through_zodb_are_detected_and_repaired(
    db: Database, db_address: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A mock disables the storage's refusal, which earlier releases and other storages lack."""
    monkeypatch.setattr("raftstorage.client.storage.storage.require_unindexed_change", lambda *_: None)
    with db.transaction() as connection:
        connection.root["books"].update([Book(1, "one"), Book(2, "two", blurb="red")])
    zodb = ZODB.DB(ClientStorage(db_address))
    with zodb.transaction() as connection:
        books = connection.root()["books"]
        books[1].title, books[2].blurb = "uno", "blue"
        with pytest.raises(TypeError, match=r"raftstorage\.client\.open"):
            books.add(Book(3))
    zodb.close()
    with db.transaction() as connection:
        books = connection.root["books"]
        assert len(books.check()) >= 4  # two missing entries and two stale entries
        books.rebuild()
    with db.transaction() as connection:
        books = connection.root["books"]
        assert books.check() == []
        assert (books.find(title="uno").count(), books.find(title="one").count()) == (1, 0)


def test_lost_index_state_is_detected_and_repaired(db: Database) -> None:
    """A program that stores only the attributes it knows drops the index state."""
    with db.transaction() as connection:
        connection.root["books"].add(Book(1, "one"))
    with db.transaction() as connection:
        book = connection.root["books"][1]
        set_index_state(book, INDEXED, None)
        book.title = "two"
    with db.transaction() as connection:
        books = connection.root["books"]
        assert any("has no index state" in line for line in books.check())
        books.rebuild()
    with db.transaction() as connection:
        connection.root["books"][1].title = "three"
    with db.transaction() as connection:
        assert connection.root["books"].check() == []
        assert connection.root["books"].find(title="three").count() == 1


def test_other_indexes_can_be_declared_later(db: Database) -> None:
    with db.transaction() as connection:
        connection.root["books"].update(Book(number, price=number) for number in range(30))
    with db.transaction() as connection:
        assert connection.root["books"].declare(key="isbn", indexes=["price"])
        connection.root["books"].add(Book(30, price=5))
    with db.transaction() as connection:
        books = connection.root["books"]
        assert books.find(price=5).count() == 2  # found by scanning the members
        books.rebuild()
    with db.transaction() as connection:
        books = connection.root["books"]
        assert books.check() == []
        assert len(books._trees["price"]) == 31
        assert books.find(price=5).count() == 2


def test_a_copy_has_indexes_of_its_own(db: Database, tmp_path: Path) -> None:
    with db.transaction() as connection:
        connection.root["books"].update([Book(1, "one"), Book(2, "two")])
        connection.export(connection.root["books"], tmp_path / "books.zexp")
    # forces all objects to be reloaded
    with open_database(FileStorage(str(tmp_path / "Data.fs")), strict=True) as other:
        with other.transaction() as connection:
            connection.root["books"] = connection.import_(tmp_path / "books.zexp")
        with other.transaction() as connection:
            connection.root["books"].find(title="two").one().title = "three"
        with other.transaction() as connection:
            assert connection.root["books"].check() == []
            assert connection.root["books"].find(title="three").count() == 1


def test_member_stored_by_a_savepoint(db: Database) -> None:
    with db.transaction() as connection:
        book = Book(1, "one")
        connection.add(book)
        connection.savepoint()
        connection.root["books"].add(book)
    with db.transaction() as connection:
        connection.cache.minimize()  # forces all objects to be reloaded
        connection.root["books"].find(title="one").one().title = "two"
    with db.transaction() as connection:
        assert connection.root["books"].check() == []


class Slotted(Persistent):
    __slots__ = ("name",)


def test_unindexable_input_is_rejected_with_the_reason(db: Database) -> None:
    for names, reason in [
        (["author.name"], "belongs to another object"),
        (["is_old"], "is computed"),
        (["titel"], "has no field 'titel'"),
    ]:
        with pytest.raises(ValueError, match=reason):
            Collection(Book, indexes=names)
    with pytest.raises(TypeError, match="persistent class"):
        Collection(int)
    with db.transaction() as connection:
        books = connection.root["books"]
        for book, reason in [
            (Book(1, title=["a"]), r'each\("title"\)'),  # type: ignore[arg-type]
            (Book(None), "is the collection's key"),  # type: ignore[arg-type]
            (Book(1, author=object()), "is not searchable"),  # type: ignore[arg-type]
        ]:
            with pytest.raises(TypeError, match=reason):
                books.add(book)
        connection.root["slots"] = Collection(Slotted)
        with pytest.raises(TypeError, match="__slots__"):
            connection.root["slots"].add(Slotted())
        connection.abort()


def test_collection_accepts_members_before_it_is_in_a_database(db: Database) -> None:
    books = Collection(Book, key="isbn")
    books.add(Book(1))
    with db.transaction() as connection:
        connection.root()["shelf"] = {"books": books}
    with db.transaction() as connection:
        assert connection.root["shelf"]["books"][1].isbn == 1


def test_key_lookup_sees_uncommitted_changes(db: Database) -> None:
    with db.transaction() as connection:
        connection.root["books"].update(Book(number) for number in range(1, 5))
    with db.transaction() as connection:
        books = connection.root["books"]
        one, two, three = books[1], books[2], books[3]
        one.isbn, two.isbn, three.title = 10, 1, "another title"
        assert (books[10], books[1], books[3]) == (one, two, three)
        assert 2 not in books
        new = books.add(Book(5))
        assert books[5] is new
        new.isbn = 6
        assert books[6] is new
        assert 5 not in books
        non_member = Book(7)
        connection.add(non_member)
        non_member.isbn = 8
        books.add(non_member)
        non_member.isbn = 9
        assert (books.get(8), books[9]) == (None, non_member)
        books.remove(non_member)
        assert 9 not in books
    with db.transaction() as connection:
        assert connection.root["books"].check() == []


def test_searches_do_not_store_objects_early(db: Database) -> None:
    with db.transaction() as connection:
        books = connection.root["books"]
        book = books.add(Book(1, tags=[], price=3))
        assert 2 not in books
        assert (books.find(title="x").count(), books.find(tags="new").count()) == (0, 0)
        assert (books.find(price=3).count(), books.find(price=4).count()) == (1, 0)
        book.notes.append("a new object's plain list is stored by the commit")
        book.tags.append("new")
    with db.transaction() as connection:
        connection.cache.minimize()
        books = connection.root["books"]
        assert (books[1].notes, books.find(tags="new").one()) == (book.notes, books[1])


@pytest.mark.parametrize("is_new", [True, False])
@pytest.mark.parametrize("kind", [list, PersistentList])
def test_a_member_that_was_just_added_can_change(db: Database, kind: Any, is_new: bool) -> None:
    with db.transaction() as connection:
        if is_new:
            connection.root["books"] = Collection(Book, key="isbn", indexes=["title", "author", each("tags")])
        books = connection.root["books"]
        one, two = books.add(Book(1, "before", tags=kind())), books.add(Book(2, "to remove"))
        one.title, one.author = "after", Author("Ada")
        one.tags.append("new")
        books.remove(two)
    with db.transaction() as connection:
        connection.cache.minimize()
        books = connection.root["books"]
        assert books.check() == []
        assert [book.isbn for book in books.find(title="after", tags="new")] == [1]


def test_record_stores_an_indexed_text_only_once(db: Database) -> None:
    with db.transaction() as connection:
        book = connection.root["books"].add(Book(1, blurb="words " * 1000))
    with db.transaction() as connection:
        assert len(connection.load(book._p_oid)[0]) < 7000


class Pause(timedelta):
    """An instance of an application's own class, used as an indexed value."""


def test_values_of_all_kinds_can_change(db: Database) -> None:
    values = [1, 1.5, Decimal("1.25"), "a", b"b", date(2020, 1, 1), time(3, 4), Pause(3), (1, "a"), None]
    with db.transaction() as connection:
        books = connection.root["copy"] = Collection(Book, indexes=["price"])
        books.update(Book(number, price=value) for number, value in enumerate(values))
    with db.transaction() as connection:
        connection.cache.minimize()
        for book in connection.root["copy"]:
            book.price = "changed"
    with db.transaction() as connection:
        books = connection.root["copy"]
        assert (books.check(), books.find(price="changed").count()) == ([], len(values))


def test_code_in_a_record_is_not_executed(db: Database) -> None:
    with db.transaction() as connection:
        book = connection.root["books"].add(Book(1))
    with db.transaction() as connection:
        set_index_state(connection.get(book._p_oid), INDEXED, book._p_oid + pickle.dumps(eval))
        with pytest.raises(pickle.UnpicklingError, match=r"builtins\.eval"):
            connection.root["books"].remove(connection.get(book._p_oid))
        connection.abort()
