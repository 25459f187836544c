"""Applies random changes to a library: concurrent writers, savepoints, errors, undos, reverts, copies, packs and
indexes that are declared, rebuilt and dropped in between.
"""

from __future__ import annotations

import random
import sys
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import suppress
from types import SimpleNamespace
from typing import Any

import transaction
from persistent import Persistent
from persistent.list import PersistentList
from raftstorage.client import ConflictError, Database, UndoError
from raftstorage.client.collections import Collection, NotUnique, StillReferred, each, nocase
from raftstorage.client.collections.indexing.repair import rebuild
from raftstorage.client.objects.records.index_state import entries_of
from ZODB.POSException import POSKeyError

from tests.unit.client.collections.library import Author, Book

REFUSED = (ConflictError, NotUnique, StillReferred)
OPTIONAL_INDEXES = ["published", nocase("title"), each("tags"), ("slug", "published")]


class Shelf(Collection):
    pass


class Box(Persistent):
    """Holds a collection. Its names are so short that the collection's class is at the start of its record."""

    __module__ = "boxes"

    def __init__(self, books: Any) -> None:
        self.books = books


sys.modules["boxes"] = SimpleNamespace(Box=Box)


class Library:
    """`step` makes one random change. `problems` must be empty after every step.

    With an odd seed, the books are in a subclass of `Collection`. `declares` is the share of the steps that change
    or rebuild indexes, and `bulk` is the number of books that some changes add together.
    """

    def __init__(self, db: Database, seed: int, *, declares: float = 0.1, bulk: int = 100) -> None:
        self.db = db
        self.done: list[str] = []
        self._random = random.Random(seed)
        self._writers: list[tuple[Any, Any]] = []  # transaction managers and connections with uncommitted changes
        self._number = 0
        self._declares, self._bulk = declares, bulk
        self._class = Shelf if seed % 2 else Collection
        self._books: set[bytes] = set()
        with db.transaction() as connection:
            connection.root["authors"] = authors = Collection(Author, key="name")
            connection.root["books"] = self._class(
                Book,
                key="isbn",
                indexes=["author", "published", each("tags")],
                text=["title"],
                protects=["author"],
            )
            connection.root["lent"] = Collection(Book, unique=["slug"], indexes=[each("tags"), "title"])
            authors.update(map(Author, "abc"))
        self._first = db.undo_log(0, 1)[0].tid

    def problems(self) -> list[str]:
        with self.db.transaction() as connection:
            connection.cache.minimize()  # check the stored state
            collections = [each for each in connection.root().values() if each is not None]
            found = [
                f"{name}: {line}"
                for name, each in connection.root().items()
                if each is not None
                for line in each.check()
            ]
            books = connection.root["books"]
            is_protected = not {"_undo", "_revert"}.intersection(self.done)  # these can restore references
            for book in self._known(connection):
                marks = entries_of(book)
                found += [
                    f"{book} and {collection} do not agree on whether it is a member"
                    for collection in collections
                    if (int.from_bytes(collection._p_oid) in marks) != (book in collection)
                ]
                if is_protected and book in books and book.author not in (None, *connection.root["authors"]):
                    found.append(f"{book} refers to an author who was removed")
            return found + list(self._wrong_answers(books))

    def _wrong_answers(self, books: Any) -> Iterator[str]:
        """Compare queries with the members' attributes. Unlike `check`, this covers indexes that are not ready."""
        members = list(books)
        for name in ("published", "title", "slug"):
            if books.find().group_by(name).count() != Counter(getattr(book, name) for book in members):
                yield f"the groups by {name} differ from the members"
        if set(books.find(tags="t")) != {book for book in members if "t" in book.tags}:
            yield "the matches of a tag differ from the members"

    def _known(self, connection: Any) -> Iterator[Any]:
        """Return all books that were ever members and still exist."""
        for oid in sorted(self._books):
            with suppress(POSKeyError):
                yield connection.get_loaded(oid)

    def step(self) -> None:
        steps: list[Callable[[], object]] = [self._begin] * 3 + [self._change] * 4 + [self._commit] * 4
        step = self._random.choice([*steps, self._undo, self._undo, self._copy, self._revert, self._pack])
        if self._random.random() < self._declares:
            step = self._random.choice([self._declare, self._rebuild, self._migrate])
        self._take(step)

    def _take(self, step: Callable[[], object]) -> None:
        self.done.append(step.__name__)
        try:
            step()
        except REFUSED as error:
            self.done.append(f"refused: {type(error).__name__}")

    def close(self) -> None:
        for manager, connection in self._writers:
            manager.abort()
            connection.close()

    # ---- writers -------------------------------------------------------------------------------------------

    def _begin(self) -> None:
        if len(self._writers) < 3:
            manager = transaction.TransactionManager()
            manager.begin()
            self._writers.append((manager, self.db.connect(manager)))

    def _change(self) -> None:
        if self._writers:
            manager, connection = self._random.choice(self._writers)
            try:
                self._change_books(connection)
            except REFUSED:
                manager.abort()
                raise

    def _commit(self) -> None:
        if not self._writers:
            return
        manager, connection = self._writers.pop(self._random.randrange(len(self._writers)))
        try:
            self._change_books(connection)
            manager.commit()
            with self.db.transaction() as now:
                self._books.update(each._p_oid for each in now.root["books"])
        finally:
            manager.abort()
            connection.close()

    def _change_books(self, connection: Any) -> None:
        books, authors = connection.root["books"], connection.root["authors"]
        choose = self._random
        for _ in range(choose.randint(1, 5)):
            everyone = [*map(authors.get, "abc"), None]
            # a key lookup does not flush pending changes to the indexes
            book = books.get(choose.randint(1, self._number + 1))
            if book is None or choose.random() < 0.2:
                self._number += 1
                tags = PersistentList(choose.choices("tuvw", k=choose.randint(0, 3)))
                books.add(Book(self._number, f"word{choose.randint(0, 5)}", choose.choice(everyone), tags=tags))
                continue
            self._change_book(connection, book, choose.choice(everyone), choose.randrange(18))

    def _change_book(self, connection: Any, book: Any, author: Any, what: int) -> None:
        books, authors, lent = (connection.root[name] for name in ("books", "authors", "lent"))
        choose = self._random
        self.done.append(f"{what} of {book.isbn}")
        if what == 0:
            book.title = f"other word{choose.randint(0, 5)}"
        elif what == 1:
            book.tags.append(choose.choice("tuvw"))
        elif what == 2:
            book.tags = PersistentList("n")
        elif what == 3:
            book.author = author
        elif what == 4:
            book.published = choose.randint(0, 9)
        elif what == 5:
            book.isbn = -choose.randint(1, 30)
        elif what == 6:
            books.remove(book)
        elif what == 7:
            before = connection.savepoint()
            book.title = "taken back"
            books.add(Book(1_000_000, "taken back"))
            assert books.find(title="taken back").count() == 2
            before.rollback()
        elif what == 8:
            assert book in books.find(title=book.title)
        elif what == 9 and author is not None:
            for other in list(books.find(author=author)):
                other.author = None
            authors.remove(author)
        elif what == 10:  # Share a list between two books, or give a book its own list again.
            other = books.find().order_by("-published").first()
            book.tags, other.tags = other.tags, choose.choice([book.tags, other.tags])
        elif what == 11:
            books.remove(book)
            books.add(Book(book.isbn, "instead", author, tags=PersistentList("i")))
        elif what == 12:
            books.remove(book)
            books.add(book)
        elif what == 13:
            (lent.remove if book in lent else lent.add)(book)
        elif what == 14:
            connection.savepoint()
            connection.cache.minimize()
        elif what == 15:
            connection.root["new"] = new = self._class(Book, key="isbn", indexes=["title"])
            new.add(book)
        elif what == 16:
            book.slug = choose.choice("xyz")
            try:
                lent.find(slug="x").count()
            except NotUnique:  # the application continues without the change
                lent.discard(book)
        elif what == 17:  # enough to split index nodes
            self._number += self._bulk
            tags = PersistentList("m")
            books.update(
                Book(number, f"many {number % 7}", author, tags=tags)
                for number in range(self._number - self._bulk + 1, self._number + 1)
            )

    # ---- history operations --------------------------------------------------------------------------------

    def _some_transaction(self) -> bytes | None:
        tids = [each.tid for each in self.db.undo_log(0, -8) if each.tid > self._first]
        return self._random.choice(tids) if tids else None

    def _undo(self, tid: bytes | None = None) -> None:
        if tid := tid or self._some_transaction():
            try:
                self.db.undo(tid)
            except UndoError:
                self.done.append("not undone")

    def _revert(self) -> None:
        if tid := self._some_transaction():
            with self.db.at(tid) as then, self.db.transaction() as connection:
                books = list(then.root["books"])
                connection.revert(self._random.choice([then.root["books"], *books[:2]]))

    def _copy(self) -> None:
        with self.db.transaction() as connection:
            connection.add(box := Box(connection.root["books"]))
            connection.root["copy"] = connection.copy(box).books

    def _declare(self, counts: range = range(5)) -> None:
        """Declare a number of optional indexes that is in `counts`. The text index may change too."""
        choose = self._random
        with self.db.transaction() as connection:
            connection.root["books"].declare(
                key="isbn",
                unique=choose.choice([[], [], ["slug"]]),
                indexes=["author", *choose.sample(OPTIONAL_INDEXES, choose.choice(counts))],
                text=choose.sample(["title", "slug", "blurb"], choose.randint(0, 2)),
                protects=["author"],
            )

    def _rebuild(self) -> None:
        """Rebuild the indexes, with other steps during the rebuild's transactions."""

        def run(function: Callable[[Any], Any]) -> Any:
            def interleave(connection: Any) -> Any:
                if self._random.random() < 0.25:
                    steps = [self._begin, self._commit, self._commit, self._undo, self._declare, self._revert]
                    self._take(self._random.choice(steps))
                return function(connection)

            return self.db.run(interleave, tries=20)

        rebuild(run, self.db.run(lambda connection: connection.root["books"]._p_oid))

    def _migrate(self) -> None:
        """Drop indexes, and declare them again after an edit that is then undone or is not yet committed."""
        self._declare(range(1))
        self._rebuild()
        manager = transaction.TransactionManager()
        with self.db.connect(manager) as connection:
            manager.begin()
            if book := connection.root["books"].find().first():
                self._change_book(connection, book, None, self._random.choice([0, 1, 4]))
            if is_undone := book and self._random.random() < 0.5:
                manager.commit()
            tid = self.db.undo_log(0, 1)[0].tid if is_undone else None
            self._declare(range(3, 5))
            self._rebuild()
            manager.commit()
        if tid:
            self._undo(tid)

    def _pack(self) -> None:
        if not self._writers:
            self.db.pack()
