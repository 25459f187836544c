"""A collection compared with SQLAlchemy's ORM on SQLite, with the same books, authors, tags and indexes.

    python -m tests.bench.collections [--books 100000] [--rounds 10]

Both sides sync each commit, and run alternately. Each round loads 10% of the books and then reopens both databases
for the other jobs. Times are medians, and ratios compare those medians; below 1, RaftStorage is
faster. "cpu" is the CPU time of this process, including RocksDB's threads. On a busy machine only CPU time is
meaningful: a 1 ms job usually finishes within its time slice, while a longer job waits for all other processes.
Finally, the same queries run on 10% of the books, loaded and read in the same way. `tests.bench.aggregates`
compares aggregates and pages.
"""

from __future__ import annotations

import random
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from datetime import date, timedelta
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

import sqlalchemy as sql
from persistent import Persistent
from raftstorage.client import open as open_database
from raftstorage.client.collections import Collection, between, each
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, relationship

from tests.bench.harness import heading, measure_alternately, ratio, row, run

#: The number of books per commit, per author, and published per day.
COMMIT, BY_AUTHOR, DAILY = 1000, 20, 10
FIRST = date(1950, 1, 1)
SUBJECTS = [f"subject {number}" for number in range(200)]


class BookData(NamedTuple):
    """The data that both sides store for a book. `author` and `tags` identify the related objects."""

    isbn: str
    title: str
    published: date
    author: int
    tags: tuple[int, ...]


def isbn(number: int) -> str:
    return f"978{number * 7_919_777 % 10_000_000_019:010}"


def book_data(number: int, books: int) -> BookData:
    random.seed(number)
    return BookData(
        isbn(number),
        f"{random.choice(('The', 'My', 'Our'))} {random.randrange(10**6)} ways to store an object",
        FIRST + timedelta(random.randrange(books // DAILY)),
        random.randrange(books // BY_AUTHOR),
        tuple(random.sample(range(len(SUBJECTS)), 2)),
    )


class Author(Persistent):  # type: ignore[misc]
    def __init__(self, name: str) -> None:
        self.name = name


class Book(Persistent):  # type: ignore[misc]
    def __init__(self, isbn: str, title: str, published: date, author: Author, tags: list[str]) -> None:
        self.isbn = isbn
        self.title = title
        self.published = published
        self.author = author
        self.tags = tags


class RaftStorageSide:
    def __init__(self, directory: Path, books: int) -> None:
        self._location, self._all = f"embedded:{directory}/ours", books
        self.open()
        with self._db.transaction() as connection:
            indexes = ["title", "published", "author", each("tags")]
            connection.root["books"] = Collection(Book, key="isbn", indexes=indexes)
            connection.root["authors"] = authors = Collection(Author, key="name")
            authors.update(Author(f"author {number}") for number in range(books // BY_AUTHOR))

    def open(self) -> None:
        self._db = open_database(self._location)

    def close(self) -> None:
        self._db.close()

    @contextmanager
    def _cold(self) -> Iterator[Any]:
        with self._db.transaction() as connection:
            connection.cache.minimize()
            yield connection.root["books"]

    def load(self, some: Sequence[BookData]) -> None:
        with self._db.transaction() as connection:
            authors = connection.root["authors"]
            connection.root["books"].update(
                Book(
                    each.isbn,
                    each.title,
                    each.published,
                    authors[f"author {each.author}"],
                    [SUBJECTS[tag] for tag in each.tags],
                )
                for each in some
            )

    def change(self, isbn: str) -> None:
        with self._db.transaction() as connection:
            connection.root["books"][isbn].title += "!"

    def by_key(self, isbns: Sequence[str]) -> int:
        with self._cold() as books:
            return sum(len(books[isbn].title) > 0 for isbn in isbns)

    def between(self, first: date, last: date) -> int:
        with self._cold() as books:
            return sum(len(book.title) > 0 for book in books.find(published=between(first, last)))

    def by_author(self, number: int) -> int:
        with self._db.transaction() as connection:
            connection.cache.minimize()
            author = connection.root["authors"][f"author {number}"]
            return sum(len(book.title) > 0 for book in connection.root["books"].find(author=author))

    def walk(self) -> int:
        with self._cold() as books:
            return sum(len(book.title) > 0 for book in books)


class Base(DeclarativeBase):
    pass


tagged = sql.Table(
    "tagged",
    Base.metadata,
    sql.Column("book", sql.ForeignKey("books.id"), primary_key=True),
    sql.Column("tag", sql.ForeignKey("tags.id"), primary_key=True, index=True),
)


class Tag(Base):
    __tablename__ = "tags"
    id: Mapped[int] = mapped_column(primary_key=True)
    name: Mapped[str] = mapped_column(unique=True)


class Writer(Base):
    __tablename__ = "authors"
    id: Mapped[int] = mapped_column(primary_key=True)
    name: Mapped[str] = mapped_column(unique=True)


class Volume(Base):
    __tablename__ = "books"
    id: Mapped[int] = mapped_column(primary_key=True)
    isbn: Mapped[str] = mapped_column(unique=True)
    title: Mapped[str] = mapped_column(index=True)
    published: Mapped[date] = mapped_column(index=True)
    author_id: Mapped[int] = mapped_column(sql.ForeignKey("authors.id"), index=True)
    author: Mapped[Writer] = relationship()
    tags: Mapped[list[Tag]] = relationship(secondary=tagged)


class SqlAlchemySide:
    def __init__(self, directory: Path, books: int) -> None:
        self._location = f"sqlite:///{directory}/theirs.sqlite"
        self.open()
        Base.metadata.create_all(self._engine)
        with Session(self._engine) as session, session.begin():
            session.add_all(Writer(name=f"author {number}") for number in range(books // BY_AUTHOR))
            session.add_all(Tag(name=name) for name in SUBJECTS)

    def open(self) -> None:
        self._engine = sql.create_engine(self._location)

    def close(self) -> None:
        self._engine.dispose()

    def load(self, some: Sequence[BookData]) -> None:
        with Session(self._engine) as session, session.begin():
            tags = {tag.name: tag for tag in session.scalars(sql.select(Tag))}
            names = {f"author {each.author}" for each in some}
            authors = {one.name: one for one in session.scalars(sql.select(Writer).where(Writer.name.in_(names)))}
            session.add_all(
                Volume(
                    isbn=each.isbn,
                    title=each.title,
                    published=each.published,
                    author=authors[f"author {each.author}"],
                    tags=[tags[SUBJECTS[tag]] for tag in each.tags],
                )
                for each in some
            )

    def change(self, isbn: str) -> None:
        with Session(self._engine) as session, session.begin():
            session.scalars(sql.select(Volume).filter_by(isbn=isbn)).one().title += "!"

    def by_key(self, isbns: Sequence[str]) -> int:
        with Session(self._engine) as session:
            found = (session.scalars(sql.select(Volume).filter_by(isbn=isbn)).one() for isbn in isbns)
            return sum(len(book.title) > 0 for book in found)

    def between(self, first: date, last: date) -> int:
        with Session(self._engine) as session:
            found = session.scalars(sql.select(Volume).where(Volume.published.between(first, last)))
            return sum(len(book.title) > 0 for book in found)

    def by_author(self, number: int) -> int:
        with Session(self._engine) as session:
            author = session.scalars(sql.select(Writer).filter_by(name=f"author {number}")).one()
            return sum(
                len(book.title) > 0 for book in session.scalars(sql.select(Volume).filter_by(author=author))
            )

    def walk(self) -> int:
        with Session(self._engine) as session:
            return sum(len(book.title) > 0 for book in session.scalars(sql.select(Volume)))


Side = RaftStorageSide | SqlAlchemySide


class Timing(NamedTuple):
    """A duration in seconds."""

    wall: float
    cpu: float


def time_call(work: Callable[[Any], object], prepare: Callable[[Any], object], side: Any) -> Timing:
    prepare(side)
    wall, cpu = time.perf_counter(), time.process_time()
    work(side)
    return Timing(time.perf_counter() - wall, time.process_time() - cpu)


def report(
    name: str,
    sides: Mapping[str, Any],
    work: Callable[[Any], object],
    rounds: int,
    unit: int = 1,
    prepare: Callable[[Any], object] = lambda side: None,
) -> None:
    """Print the results of a job. `unit` is the number of operations in one round. `prepare` is not timed."""
    found = measure_alternately(sides, partial(time_call, work, prepare), rounds)
    cells: list[str] = []
    for at in range(len(Timing._fields)):
        one, other = ([each[at] for each in found[side]] for side in sides)
        cells += [f"{1e6 * median(each) / unit:,.0f}" for each in (one, other)] + [f"{ratio(one, other):.2f}"]
    row(name, *cells)


class Load:
    """Gives each side its next books in each round, with a fixed number of books per commit."""

    def __init__(self, some: Sequence[BookData], rounds: int, commit: int) -> None:
        self._some, self._part, self._commit = some, len(some) // rounds, commit
        self._done: dict[Side, int] = {}

    def __call__(self, side: Side) -> None:
        begin = self._done.get(side, 0)
        self._done[side] = end = begin + self._part
        for at in range(begin, end, self._commit):
            side.load(self._some[at : min(at + self._commit, end)])


class Choice:
    """Chooses the same books for all sides, and different books in each round."""

    def __init__(self, books: int) -> None:
        self._books = books
        self._random: dict[Side, random.Random] = {}

    def isbns(self, side: Side, count: int) -> list[str]:
        return [isbn(number) for number in self._of(side).sample(range(self._books), count)]

    def days(self, side: Side, count: int) -> tuple[date, date]:
        """Return the first and the last day of a date range."""
        first = FIRST + timedelta(self._of(side).randrange(self._books // DAILY - count))
        return first, first + timedelta(count - 1)

    def author(self, side: Side) -> int:
        return self._of(side).randrange(self._books // BY_AUTHOR)

    def _of(self, side: Side) -> random.Random:
        return self._random.setdefault(side, random.Random(1))


def print_headings(what: str, one: str, other: str) -> None:
    heading(what, one, other, "ratio", f"cpu: {one}", other, "ratio")


def main(books: int = 100_000, rounds: int = 10) -> None:
    some = [book_data(number, books) for number in range(books)]
    with ExitStack() as stack:

        def make(side: type[Side], count: int) -> Side:
            made = side(Path(stack.enter_context(tempfile.TemporaryDirectory())), count)
            stack.callback(made.close)
            return made

        print_headings("microseconds", "RaftStorage", "SQLAlchemy")
        single_commit = {"ours": make(RaftStorageSide, books), "theirs": make(SqlAlchemySide, books)}
        report("load a book, all in one commit", single_commit, Load(some, 1, books), 1, books)
        sides = {"ours": make(RaftStorageSide, books), "theirs": make(SqlAlchemySide, books)}
        report(f"load a book, {COMMIT:,} a commit", sides, Load(some, rounds, COMMIT), rounds, books // rounds)
        for side in sides.values():
            side.close()
            side.open()
        chosen = Choice(books)
        report("the first walk through all, a book", sides, lambda side: side.walk(), 1, books)
        report("later ones", sides, lambda side: side.walk(), 3, books)
        report("a cold book by its key", sides, lambda side: side.by_key(chosen.isbns(side, 100)), rounds, 100)
        report(
            "a cold range of 100 by an index", sides, lambda side: side.between(*chosen.days(side, 10)), 3 * rounds
        )
        report(
            "a commit that changes a title", sides, lambda side: side.change(*chosen.isbns(side, 1)), 10 * rounds
        )

        few = books // 10
        sizes = {"all": sides["ours"], "few": make(RaftStorageSide, few)}
        Load([book_data(number, few) for number in range(few)], 1, COMMIT)(sizes["few"])
        sizes["few"].close()
        sizes["few"].open()
        sizes["few"].walk()
        picks = {sizes["all"]: chosen, sizes["few"]: Choice(few)}
        print_headings("microseconds, RaftStorage", f"{books:,} books", f"{few:,}")
        for name, work in {
            "the books of an author": lambda side: side.by_author(picks[side].author(side)),
            "a range of 100": lambda side: side.between(*picks[side].days(side, 10)),
        }.items():
            report(name, sizes, work, 5 * rounds)


if __name__ == "__main__":
    run(main)
