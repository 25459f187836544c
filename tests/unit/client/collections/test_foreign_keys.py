"""`protects` holds for every way of referring to a member, and for every way of removing it."""

import pytest
from persistent import Persistent
from persistent.list import PersistentList
from persistent.mapping import PersistentMapping
from raftstorage.client.collections import Collection, NotUnique, StillReferred, each

from tests.support.commits import commit_connection
from tests.unit.client.collections.invoices import Thing
from tests.unit.client.collections.thresholds import each_threshold, set_thresholds


@pytest.fixture
def books(connection):
    connection.root.authors = Collection(Persistent)
    books = Collection(Thing, key="n", indexes=["author", each("editors")], protects=["author", "editors"])
    connection.root.books = books
    books.add(Thing(n=1, author=None, editors=PersistentList(), notes=[]))
    commit_connection(connection)
    return books


def attach_collection(books, author):
    other = Collection(Thing, indexes=["author"], protects=["author"])
    other.add(Thing(author=author))
    books._p_jar.root.other = other


def edit_new_member(books, author):
    book = books.add(Thing(n=2, author=None))
    books._p_jar.root.authors.remove(books._p_jar.root.authors.add(Thing()))
    book.author = author


REFERENCES = {
    "assign": lambda books, author: setattr(books[1], "author", author),
    "append": lambda books, author: books[1].editors.append(author),
    "add": lambda books, author: books.add(Thing(n=2, author=author)),
    "edit a new member": edit_new_member,
    "attach a collection": attach_collection,
}


@each_threshold
@pytest.mark.parametrize("cls", [Thing, PersistentMapping, PersistentList])
@pytest.mark.parametrize("refer", REFERENCES)
def test_a_first_reference_protects(connection, books, monkeypatch, refer, cls, threshold):
    set_thresholds(monkeypatch, threshold)
    author = connection.root.authors.add(cls())
    commit_connection(connection)
    REFERENCES[refer](books, author)
    with pytest.raises(StillReferred):
        connection.root.authors.remove(author)


@pytest.mark.parametrize("way", ["undo", "revert", "copy"])
def test_a_reference_to_an_object_that_is_no_member_can_be_restored(connection, books, way):
    books[1].author = Thing(name="guest")
    start = commit_connection(connection)
    books[1].author = None
    tid = commit_connection(connection)
    with connection.db().at(start) as past:
        if way == "undo":
            connection.db().undo(tid)
        elif way == "revert":
            connection.revert(past.root.books)
        else:
            books = connection.root.copy = connection.copy(past.root.books)
    commit_connection(connection)
    assert (books[1].author.name, books.check()) == ("guest", [])


def test_a_revert_needs_the_removed_object_back(connection, books):
    authors = connection.root.authors
    ada = books[1].author = authors.add(Thing())
    start = commit_connection(connection)
    books.remove(1)
    authors.remove(ada)
    commit_connection(connection)
    with connection.db().at(start) as past:
        connection.revert(past.root.books)
        with pytest.raises(StillReferred, match="has since been removed"):
            commit_connection(connection)
        connection.abort()
        connection.revert(past.root.books)
        connection.revert(past.root.authors)
    commit_connection(connection)
    assert books[1].author in authors


@pytest.mark.parametrize("is_shared", [False, True], ids=["two collections", "one collection"])
@pytest.mark.parametrize("has_duplicate", [False, True])
def test_members_that_were_added_before_their_collection_are_protected(connection, has_duplicate, is_shared):
    books = Collection(Thing, key="n", indexes=["author"], protects=["author"])
    authors = books if is_shared else Collection(Thing, key="n")
    duplicates = [authors.add(Thing(n=0)) for _ in range(1 + has_duplicate)]
    author = authors.add(Thing(n=1))
    books.add(Thing(n=2, author=author))
    connection.root.authors, connection.root.books = authors, books
    with pytest.raises(NotUnique if has_duplicate else StillReferred):
        authors.remove(author)
    authors.remove(duplicates[0])
    with pytest.raises(StillReferred):
        authors.remove(author)
