"""`Database` works on any ZODB storage: a storage with native MVCC, a wrapper storage, and our own storages."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from datetime import datetime
from pathlib import Path
from typing import Any

import pytest
import transaction
from raftstorage.client import ClientStorage, ConflictError, POSKeyError
from raftstorage.client import open as open_database
from zc.zlibstorage import ZlibStorage
from ZODB.Connection import TransactionMetaData
from ZODB.FileStorage import FileStorage
from ZODB.POSException import UndoError, Unsupported

from tests.unit.client.objects.sample_classes import Car, Counter
from tests.unit.client.objects.storages import relstorage

pytestmark = pytest.mark.integration


def compressed(directory: Path) -> Any:
    return ZlibStorage(ClientStorage(f"embedded:{directory}"))


def in_memory(directory: Path) -> Any:
    return "memory:"


@pytest.fixture(params=[relstorage, compressed, in_memory])
def db(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Any]:
    make: Callable[[Path], Any] = request.param
    with open_database(make(tmp_path / "data")) as db:
        yield db


def test_two_connections(db: Any) -> None:
    with db.transaction("cars") as connection:
        connection.root["car"], connection.root["counter"] = Car("a" * 100), Counter()
    one, two = (db.connect(transaction.TransactionManager()) for _ in range(2))
    assert two.root["car"].name == "a" * 100
    one.root["car"].name = "b"
    one.transaction_manager.commit()
    assert two.root["car"].name == "a" * 100
    two.sync()
    assert two.root["car"].name == "b"

    one.sync()
    one.root["car"].name, two.root["car"].name = "c", "d"
    one.transaction_manager.commit()
    with pytest.raises(ConflictError):
        two.transaction_manager.commit()
    two.transaction_manager.abort()
    one.root["counter"].count += 1
    two.root["counter"].count += 2
    one.transaction_manager.commit()
    two.transaction_manager.commit()
    assert two.root["counter"].count == 3

    log = db.undo_log()
    assert [each.description for each in log][-2:] == ["cars", "initial database creation"]
    with db.at(log[-2].tid) as past:
        assert past.root["car"].name == "a" * 100
    db.undo(log[0].tid)
    one.sync()
    assert one.root["counter"].count == 1
    one.close()
    db.pack()
    with db.transaction() as connection:
        assert connection.root["car"].name == "c"


def file_storage(directory: Path) -> Any:
    return FileStorage(str(directory))


@pytest.mark.parametrize("make", [relstorage, compressed, file_storage, in_memory])
def test_historical_view_of_a_time_without_data(make: Callable[[Path], Any], tmp_path: Path) -> None:
    with open_database(make(tmp_path / "data")) as db:
        for number in range(2):
            with db.transaction() as connection:
                connection.root["number"] = number
        first = db.undo_log()[1].tid
        db.pack()
        for when in (datetime(2020, 1, 1), first):
            with db.at(when) as past, pytest.raises(POSKeyError) as caught:
                past.root  # noqa: B018
            assert "the database has no revision at 20" in caught.value.__notes__[0]


@pytest.mark.parametrize("make", [relstorage, compressed, file_storage, in_memory])
def test_root_survives_undoing_everything(make: Callable[[Path], Any], tmp_path: Path) -> None:
    with open_database(make(tmp_path / "data")) as db:
        with db.transaction() as connection:
            connection.root["car"] = Car("one")
        db.undo(db.undo_log()[0].tid)
        for tids in ([db.undo_log()[-1].tid], [each.tid for each in db.undo_log()]):
            with pytest.raises(UndoError, match="creation of the root"):
                db.undo(*tids)
        with db.transaction() as connection:
            assert not connection.root()
            connection.root["car"] = Car("two")


@pytest.mark.parametrize("make", [compressed, file_storage])
def test_removed_root_is_created_again(make: Callable[[Path], Any], tmp_path: Path) -> None:
    """ZODB's undo does not prevent the removal of the root."""
    with open_database(make(tmp_path / "data")) as db:
        storage, data = db.storage, TransactionMetaData()
        storage.tpc_begin(data)
        storage.undo(storage.undoLog(0, 1)[0]["id"], data)
        storage.tpc_vote(data)
        storage.tpc_finish(data)
    with open_database(make(tmp_path / "data")) as db:
        with db.transaction() as connection:
            connection.root["car"] = Car("one")
        changed, made, removed = [each.tid for each in db.undo_log()[:3]]
        db.undo(changed)
        with pytest.raises(UndoError, match="creation of the root"):
            db.undo(made)
        db.undo(made, removed)  # the original root exists again
        with db.transaction() as connection:
            assert not connection.root()


def test_storage_that_always_collects_is_not_packed_if_garbage_must_be_kept(monkeypatch):
    packs = []
    with open_database("memory:") as db:
        monkeypatch.setattr(
            db.storage, "pack", lambda until, references: packs.append(until)
        )  # a mock without `gc`
        with pytest.raises(Unsupported, match="without garbage collection"):
            db.pack(collect=False)
        assert not packs
        db.pack(collect=True)
        assert len(packs) == 1
