"""Tests of `open("memory:")`, the in-memory database for applications' tests."""

from __future__ import annotations

import asyncio
import os
import threading
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest
import transaction
import ZODB
from raftstorage.client import Blob, ClientStorage, ConflictError, MemoryStorage, open_async
from raftstorage.client import open as open_database
from raftstorage.client.storage.errors import OpenedBeforeFork

from tests.unit.client.objects.sample_classes import Car, Counter


def test_each_open_creates_a_new_database() -> None:
    with open_database("memory:") as one, open_database("memory:") as other:
        with one.transaction() as connection:
            connection.root["car"] = Car("one")
        with other.transaction() as connection:
            assert not connection.root()
            connection.root["car"] = Car("other")
        with one.transaction() as connection:
            assert connection.root["car"].name == "one"


def test_accepts_the_options_of_a_cluster(tmp_path: Path) -> None:
    options: dict[str, Any] = {"blob_dir": tmp_path / "blobs", "consistency": "linearizable", "wait_timeout": 5}
    with open_database("memory:", **options) as db, db.transaction() as connection:
        connection.root["picture"] = Blob(b"data")
    assert not (tmp_path / "blobs").exists()
    with pytest.raises(TypeError, match="'blobdir'"):
        open_database("memory:", blobdir="blobs")
    with pytest.raises(ValueError, match="would stay empty"):
        open_database("memory:", read_only=True)
    for db_address in ("memory:/one", "memory:?wait=no", "memory://"):
        with pytest.raises(ValueError, match="use exactly 'memory:'"):
            open_database(db_address)


def test_blob_files_are_removed_on_close() -> None:
    db = open_database("memory:")
    with db.transaction() as connection:
        connection.root["picture"] = Blob(b"one")
    with db.transaction() as connection:
        with connection.root["picture"].open("w") as file:
            file.write(b"two")
        savepoint = connection.savepoint()
        with connection.root["picture"].open("a") as file:
            file.write(b"!")
        savepoint.rollback()
    with pytest.raises(LookupError), db.transaction() as connection:
        with connection.root["picture"].open("w") as file:
            file.write(b"lost")
        raise LookupError
    directory = Path(db.storage.temporaryDirectory()).parent
    assert len(list(directory.glob("*.blob"))) == 2
    with db.at(db.undo_log()[1].tid) as past, past.root["picture"].open() as file:
        assert file.read() == b"one"
    db.undo(db.undo_log()[0].tid)
    db.pack()
    with db.transaction() as connection, connection.root["picture"].open() as file:
        assert file.read() == b"one"
    assert len(list(directory.glob("*.blob"))) == 1
    db.close()
    assert not directory.exists()


def test_many_threads() -> None:
    with open_database("memory:") as db:
        with db.transaction() as connection:
            connection.root["plain"], connection.root["counter"] = Car(count=0), Counter()

        def work() -> None:
            def count(connection: Any) -> None:
                connection.root["plain"].count += 1
                connection.root["counter"].count += 1

            for _ in range(20):
                db.run(count, timeout=60)

        threads = [threading.Thread(target=work) for _ in range(5)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        with db.transaction() as connection:
            assert (connection.root["plain"].count, connection.root["counter"].count) == (100, 100)


def test_asyncio_and_its_feed() -> None:
    async def work() -> list[str]:
        async with await open_async("memory:", strict=True) as db:
            feed = db.changes()
            await db.call(lambda connection: connection.root.__setitem__("car", Car("one")), note="a car")
            async with db.transaction("its name") as connection:
                (car,) = await connection.load("car")
                car.name = "two"
            return [(await anext(feed)).description for _ in range(2)]

    assert asyncio.run(work()) == ["a car", "its name"]


@pytest.mark.integration
def test_a_copy_of_another_database(db_address: str, tmp_path: Path) -> None:
    with open_database(db_address, blob_dir=tmp_path / "blobs") as db, db.transaction("a car") as connection:
        connection.root["car"], connection.root["picture"] = Car("one"), Blob(b"data")
    storage, source = MemoryStorage(), ClientStorage(db_address, blob_dir=tmp_path / "blobs")
    storage.copyTransactionsFrom(source)
    source.close()
    with open_database(storage) as db, db.transaction() as connection:
        assert connection.root["car"].name == "one"
        with connection.root["picture"].open() as file:
            assert file.read() == b"data"
        assert db.undo_log()[0].description == "a car"
        connection.root["new"] = new = Car("new")
        connection.add(new)
        assert new._p_oid > connection.root["picture"]._p_oid


def test_zodb_db_works_on_memory_storage() -> None:
    db = ZODB.DB(MemoryStorage())
    with db.transaction() as connection:
        connection.root()["counter"] = Counter()
    one, two = (db.open(transaction.TransactionManager()) for _ in range(2))
    for connection in (one, two):
        connection.root()["counter"].count += 1
    for connection in (one, two):
        connection.transaction_manager.commit()
    for connection in (one, two):
        connection.transaction_manager.begin()
        connection.root()["counter"].count = -1
    one.transaction_manager.commit()
    with pytest.raises(ConflictError):
        two.transaction_manager.commit()
    two.transaction_manager.abort()
    db.undo(db.undoLog(0, 1)[0]["id"], transaction.get())
    transaction.commit()
    two.transaction_manager.begin()
    assert two.root()["counter"].count == 2
    one.close()
    two.close()
    db.close()


@pytest.mark.integration
def test_use_in_a_forked_child_raises() -> None:
    with open_database("memory:") as db:
        with db.transaction() as connection:
            connection.root["car"] = Car("one")
        child = os.fork()
        if child == 0:
            status = 1
            try:
                with db.transaction() as connection:
                    connection.cache.minimize()
                    connection.root["car"]
            except OpenedBeforeFork as error:
                status = 0 if "Open a new database in the child" in str(error) else 2
            finally:
                os._exit(status)
        assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0
        with db.transaction() as connection:
            assert connection.root["car"].name == "one"


def test_historical_view() -> None:
    with open_database("memory:") as db:
        with db.transaction() as connection:
            connection.root["car"] = Car("one")
        then = datetime.now(UTC)
        with db.transaction() as connection:
            connection.root["car"].name = "two"
        with db.at(then) as past:
            assert past.root["car"].name == "one"
