"""The processes of the differential test: writers, and one process that undoes, packs and rebuilds."""
# ruff: noqa: S608 - the test builds its SQL from its own constants

from __future__ import annotations

import logging
import random
import time
from collections import Counter
from contextlib import suppress
from itertools import count

import transaction
from persistent import Persistent
from persistent.list import PersistentList
from persistent.mapping import PersistentMapping
from raftstorage.client import ConflictError, UndoError
from raftstorage.client import open as open_database
from raftstorage.client.collections import (
    NotUnique,
    StillReferred,
    between,
    each,
    index_trees,
    not_,
    one_of,
    starts_with,
)
from raftstorage.client.objects.changes import implicit_flush
from raftstorage.client.objects.indexes import update as index_update
from raftstorage.client.zodb import TransactionMetaData

from tests.campaigns.differential.journal import COLUMNS, Journal

BOOKS, AUTHORS = 150, 12
WORDS = ("ant", "bee", "cat", "dog", "eel")
#: A pack keeps this much history, so that there are transactions to undo.
HISTORY_SECONDS = 5


class Row(Persistent):
    def __init__(self, number):
        self.id = number
        self.code = self.price = self.stock = self.title = self.author = None
        self.tags, self.labels, self.lines = PersistentList(), PersistentList(), []

    def columns(self):
        author = self.author and self.author.id
        lists = ("".join(each) for each in (self.tags, self.labels, self.lines))
        return (self.id, 1, self.code, self.price, self.stock, self.title, author, *lists)


def declaration(*more):
    indexes = ["price", "author", ("author", "price"), each("tags"), *more]
    return {"key": "id", "unique": ["code"], "indexes": indexes, "text": ["title"], "protects": ["author"]}


class Worker:
    """Runs transactions, and makes each of their changes in a collection and in the SQLite replica."""

    def __init__(self, db, journal, number, seed):
        self.db, self.journal, self.sql = db, journal, journal.sql
        self.rng, self.counts = random.Random(f"{seed}/{number}"), Counter()
        self.connection = db.connect(transaction.TransactionManager())
        self._numbers = count(number, 100)
        self._old = {}

    def transact(self, function):
        self.connection.sync()
        self.journal.catch_up(self.connection.snapshot.before)
        self.sql.execute("BEGIN")
        self._old = {}
        try:
            self.books, self.authors = self.connection.root["books"], self.connection.root["authors"]
            function()
            self._commit()
        except ConflictError:
            self.counts["conflicts"] += 1
        finally:
            self.connection.abort()
            self.sql.execute("ROLLBACK")

    def _commit(self):
        changes = [[*cell, old, new] for cell, old in self._old.items() if (new := self.journal.get(*cell)) != old]
        if not changes:
            return
        self.connection.add(marker := PersistentMapping())  # its serial is the tid
        with self.journal.locked():
            try:
                self.connection.transaction_manager.commit()
            except (NotUnique, StillReferred):  # by a concurrent transaction
                self.counts["violations"] += 1
                return
            self.journal.record(marker._p_serial, changes)
        self.counts["commits"] += 1

    def compare(self, actual, expected, what):
        self.counts["answers"] += 1
        tid = self.connection.snapshot.before.hex()
        assert actual == expected, f"before {tid}, {what}: {actual} instead of {expected}"

    def _set(self, table, number, **values):
        for column, value in values.items():
            self._old.setdefault((table, number, column), self.journal.get(table, number, column))
            self.journal.set(table, number, column, value)

    def _live(self, table):
        return self.journal.column(f"SELECT id FROM {table} WHERE live = 1 ORDER BY id")

    def _letters(self):
        return "".join(self.rng.sample("abcdef", self.rng.randrange(4)))

    # ---- changes ----

    def write(self):
        for _ in range(self.rng.choice([1, 1, 2, 4, 8])):
            self.rng.choice([self.change] * 6 + [self.query] * 3 + [self.roll_back])()

    def roll_back(self):
        savepoint = self.connection.savepoint()
        self.sql.execute("SAVEPOINT point")
        self.change()
        self.query()
        if self.rng.random() < 0.7:
            savepoint.rollback()
            self.sql.execute("ROLLBACK TO point")

    def change(self):
        rng, books, authors = self.rng, self._live("books"), self._live("authors")
        if len(authors) < AUTHORS:
            self._add("authors")
        elif rng.random() < 0.08:
            self._remove_author(rng.choice(authors))
        elif len(books) < rng.randrange(1, 2 * BOOKS) and rng.random() < 0.5:
            book = self._add("books")
            for column in rng.sample(COLUMNS[1:-1], 4):
                self._edit(book, column)
        elif books and rng.random() < 0.2 * len(books) / BOOKS:
            self.books.remove(number := rng.choice(books))
            self._set("books", number, live=None)
        elif books:
            self._edit(self.books[rng.choice(books)], rng.choice(COLUMNS[1:]))

    def _add(self, table):
        row = getattr(self, table).add(Row(next(self._numbers)))
        self._set(table, row.id, live=1, tags="", labels="", lines="")
        if table == "books":
            self.query()
            row.lines.append("x")  # a new object is stored with changes that it does not report
            self._set(table, row.id, lines="x")
        return row

    def _remove_author(self, number):
        referrers = self.journal.column("SELECT id FROM books WHERE live = 1 AND author = ?", number)
        if self.rng.random() < 0.3:
            self.compare(self.books.find(author=self.authors[number]).delete(), len(referrers), "delete")
            while referrers:
                self._set("books", referrers.pop(), live=None)
        with suppress(StillReferred):
            del self.authors[number]
            self._set("authors", number, live=None)
        self.compare(number in self.authors, bool(referrers), f"whether author {number} is protected")

    def _edit(self, book, column):
        rng = self.rng
        if column in ("tags", "labels"):
            getattr(book, column)[:] = value = self._letters()
        elif column == "lines":
            book.lines = list(value := self._letters())
        elif column == "author":
            value = rng.choice([None, *self._live("authors")])
            book.author = value and self.authors[value]
        else:
            value = " ".join(rng.sample(WORDS, 2)) if column == "title" else rng.choice([None, *range(20)])
            if column == "code":
                used = self.journal.column("SELECT code FROM books WHERE live = 1")
                value = rng.choice([None, *sorted(set(range(BOOKS)) - set(used))[:3]])
            setattr(book, column, value)
        self._set("books", book.id, **{column: value})

    # ---- queries ----

    def _condition(self):
        rng, find = self.rng, self.books.find
        low, letter, word = rng.randrange(20), rng.choice("abcdef"), rng.choice(WORDS)
        name, items = rng.choice(["price", "stock", "code"]), rng.choice(["tags", "labels", "lines"])
        author = rng.choice(self._live("authors"))
        return rng.choice(
            [
                (find(), "1"),
                (find(**{name: between(low, low + 5)}), f"{name} BETWEEN {low} AND {low + 5}"),
                (find(**{name: one_of(None, low)}), f"({name} IS NULL OR {name} = {low})"),
                (find(**{name: not_(low)}), f"{name} IS NOT {low}"),
                (find(**{items: letter}), f"{items} LIKE '%{letter}%'"),
                (find(tags=None), "tags = ''"),
                (find(author=self.authors[author]), f"author = {author}"),
                (find(title=starts_with(word)), f"title LIKE '{word}%'"),
                (self.books.search(word), f"title LIKE '%{word}%'"),
            ]
        )

    def query(self):
        if not self._live("authors"):
            return
        (query, where), (other, also), rng = self._condition(), self._condition(), self.rng
        query, where = (
            (query & other, f"{where} AND {also}") if rng.random() < 0.7 else (query | other, f"{where} OR {also}")
        )
        rows, name = f"FROM books WHERE live = 1 AND ({where})", rng.choice(["price", "stock", "code"])
        ordered = self.journal.column(f"SELECT id {rows} ORDER BY {name}, id")
        match rng.randrange(5):
            case 0:
                self.compare(query.count(), len(ordered), f"count {rows}")
            case 1:
                self.compare(sorted(book.id for book in query), sorted(ordered), rows)
            case 2:
                self.compare(query.sum(name), *self.journal.column(f"SELECT sum({name}) {rows}"), f"sum {rows}")
            case 3:
                groups = dict(self.sql.execute(f"SELECT {name}, count(*) {rows} GROUP BY 1"))
                self.compare(query.group_by(name).count(), groups, f"groups of {name} {rows}")
            case _:
                page = query.order_by(name, "id").page(7)
                more = query.order_by(name, "id").page(7, page.next).items if page.next else []
                self.compare([book.id for book in page.items + more], ordered[:14], f"pages by {name} {rows}")

    # ---- maintenance ----

    def maintain(self):
        self.rng.choice([self.undo] * 12 + [self.pack, self.rebuild, self.verify])()

    def undo(self):
        if not (recent := self.journal.recent(12)):
            return
        chosen = sorted(self.rng.sample(recent, min(len(recent), self.rng.choice([1, 1, 2]))), reverse=True)
        with self.journal.locked():
            try:
                tid, _ = self.db.undo_with_metadata(TransactionMetaData(), [tid for tid, _ in chosen])
            except (UndoError, ConflictError):
                self.counts["refused undos"] += 1
                return
            changes = [[*cell, new, old] for _, undone in chosen for *cell, old, new in undone]
            merged = {}
            for *cell, old, new in changes:
                merged.setdefault(tuple(cell), [*cell, old, new])[-1] = new
            self.journal.record(tid, list(merged.values()))
        self.counts["undos"] += 1

    def pack(self):
        self.db.pack(time.time() - HISTORY_SECONDS)
        self.counts["packs"] += 1

    def rebuild(self):
        self.verify()  # a rebuild would hide earlier damage
        more = self.rng.choice([(), ("stock",), (each("labels"),), (each("lines"), "title")])
        with suppress(ConflictError):
            self.db.run(lambda connection: connection.root["books"].declare(**declaration(*more)))
            self.db.run(lambda connection: connection.root["books"].rebuild())
            self.counts["rebuilds"] += 1

    def verify(self):
        self.transact(self._verify)

    def _verify(self):
        for table in ("books", "authors"):
            collection = getattr(self, table)
            expected = self.sql.execute(f"SELECT * FROM {table} WHERE live = 1 ORDER BY id").fetchall()
            self.compare(sorted(set(map(Row.columns, collection)) ^ set(expected), key=str), [], table)
            self.compare(collection.check(), [], f"check() of {table}")
        dangling = "SELECT id FROM books WHERE live = 1 AND author NOT IN (SELECT id FROM authors WHERE live = 1)"
        duplicates = "SELECT code FROM books WHERE live = 1 GROUP BY 1 HAVING count(code) > 1"
        for query in (dangling, duplicates):
            self.compare(self.journal.column(query), [], query)
        self.counts["verifications"] += 1


def work(address, directory, number, seed, seconds):
    """Work until the time is up, or another process has failed. Process 0 maintains, and the others write."""
    logging.disable(logging.WARNING)
    for tree in (index_trees.Members, index_trees.Entries, index_trees.Uniques, index_trees.Words):
        tree.max_leaf_size = 8  # small leaves split, so that commits replay their index changes
    if number % 2:
        index_update.MAX_UNFLUSHED_CHANGES, implicit_flush.MAX_KEPT_OBJECTS = 1, 0
    end, failed = time.monotonic() + seconds, directory / "failed"
    try:
        with open_database(address, cache_objects=100 if number % 2 else 10_000) as db:
            worker = Worker(db, Journal(directory), number, seed)
            while time.monotonic() < end and not failed.exists():
                worker.transact(worker.write) if number else worker.maintain()
            worker.verify()
            return worker.counts
    except BaseException:
        failed.touch()
        raise
