"""The data sets. Each is a FileStorage, which both sides import, and which the oracle reads afterwards."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import NamedTuple

import ZODB
from BTrees.IOBTree import IOBTree
from BTrees.Length import Length
from persistent.mapping import PersistentMapping
from ZODB.blob import Blob
from ZODB.FileStorage import FileStorage

from tests.campaigns.grid.content import LARGE_RECORDS, MIN_PAGES, create_large_blob, make_bytes, make_large_value

#: A large site has one blob for each batch of objects.
BATCH_OBJECTS, BATCH_BLOB_BYTES = 1000, 500_000
SMALL_TRANSACTIONS_PER_MEGABYTE = 50


def open_file_storage(directory: Path, *, read_only: bool = True) -> FileStorage:
    directory.mkdir(exist_ok=True)
    return FileStorage(str(directory / "Data.fs"), blob_dir=str(directory / "blobs"), read_only=read_only)


@contextmanager
def _commit(db: ZODB.DB) -> Iterator:
    """Yield a connection, and commit its changes with metadata that no other transaction has."""
    previous = db.lastTransaction().hex()
    with db.transaction(f"after {previous}") as connection:
        connection.transaction_manager.get().user = "zoë"
        connection.transaction_manager.get().extension = {"previous": previous}
        yield connection


def _add_base(db: ZODB.DB) -> None:
    """Add the objects that every site has, with the oids that `content` names."""
    objects = {"counter": Length(), "bystander": PersistentMapping(count=0)}
    objects |= {"results": IOBTree(), "further": PersistentMapping()}
    pages = [PersistentMapping(text=make_bytes(number, 200)) for number in range(MIN_PAGES)]
    with _commit(db) as connection:
        for each in [*objects.values(), *pages]:
            connection.add(each)
        connection.root().update(objects, pages=pages)


def add_nothing(db: ZODB.DB, size: int) -> None:
    pass


def add_blob(db: ZODB.DB, megabytes: int) -> None:
    with _commit(db) as connection:
        connection.root()["blob"] = create_large_blob(megabytes)


def _add_large_records(db: ZODB.DB, megabytes: int) -> None:
    with _commit(db) as connection:
        values = (make_large_value(number, megabytes) for number in range(LARGE_RECORDS))
        connection.root()["records"] = [PersistentMapping(value=value) for value in values]


def add_blanked_records(db: ZODB.DB, megabytes: int) -> None:
    """Add large records, and empty them in the site's last transaction."""
    _add_large_records(db, megabytes)
    with _commit(db) as connection:
        for record in connection.root()["records"]:
            record["value"] = b""


def add_history(db: ZODB.DB, megabytes: int) -> None:
    """Add small edits, some with a blob, and one transaction of `megabytes` in their middle."""
    count = megabytes * SMALL_TRANSACTIONS_PER_MEGABYTE
    for number in range(count):
        with _commit(db) as connection:
            page = connection.root()["pages"][number * 7 % MIN_PAGES]
            page["comment"] = PersistentMapping(text=make_bytes(number, 300))
            if number % 50 == 0:
                page["image"] = Blob(make_bytes(number, 20_000))
        if number == count // 2:
            _add_large_records(db, megabytes)


def add_objects(db: ZODB.DB, count: int) -> None:
    """Add `count` objects in batches. Then change a tenth of the batches, and delete another tenth."""
    batches = range(count // BATCH_OBJECTS)
    with _commit(db) as connection:
        connection.root()["batches"] = IOBTree()
    for batch in batches:
        with _commit(db) as connection:
            objects = [PersistentMapping(text=make_bytes((batch, each), 100)) for each in range(BATCH_OBJECTS)]
            blob = Blob(make_bytes(batch, BATCH_BLOB_BYTES))
            connection.root()["batches"][batch] = PersistentMapping(objects=objects, blob=blob)
    for batch in batches[::10]:
        with _commit(db) as connection:
            for each in connection.root()["batches"][batch]["objects"]:
                each["is_changed"] = True
            del connection.root()["batches"][batch + 1]


class Site(NamedTuple):
    """A data set: the common objects, and what `fill` adds for `size`."""

    fill: Callable[[ZODB.DB, int], None] = add_nothing
    size: int = 0

    @property
    def name(self) -> str:
        return f"{self.fill.__name__.removeprefix('add_')}-{self.size}"

    def write(self, directory: Path) -> None:
        with closing(ZODB.DB(open_file_storage(directory, read_only=False), large_record_size=1 << 30)) as db:
            _add_base(db)
            self.fill(db, self.size)
