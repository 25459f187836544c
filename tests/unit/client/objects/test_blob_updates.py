"""Tests of changes to blobs after an eviction, an abort, or a commit that did not store the blob."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from unittest import mock

import pytest
import transaction
import ZODB
from raftstorage.client import Blob, ClientDisconnected, Database, StateLoadError
from raftstorage.client import open as open_database
from zc.zlibstorage import ZlibStorage

pytestmark = pytest.mark.integration


@pytest.fixture(scope="module")
def db(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Database]:
    directory = tmp_path_factory.mktemp("blob_updates")
    with open_database(f"embedded:{directory}/db", blob_dir=str(directory / "blobs")) as db:
        yield db


def committed_data(db: Database) -> bytes:
    with db.transaction() as connection, connection.root["blob"].open("c") as file:
        return file.read()


@pytest.mark.parametrize(("mode", "expected"), [("a", b"data+"), ("r+", b"+ata")])
def test_blob_is_updated_after_its_file_was_evicted(db: Database, mode: str, expected: bytes) -> None:
    with db.transaction() as connection:
        connection.root["blob"] = Blob(b"data")
    with db.transaction() as connection:
        Path(connection.root["blob"].committed()).unlink()
        with connection.root["blob"].open(mode) as file:
            file.write(b"+")
    assert committed_data(db) == expected


def test_write_is_stored_after_a_commit_that_only_marked_the_blob_as_changed(db: Database) -> None:
    manager = transaction.TransactionManager()
    with db.connect(manager) as connection:
        blob = connection.root["blob"] = Blob(b"old")
        manager.commit()
        blob._p_changed = True
        manager.commit()
        with blob.open("w") as file:
            file.write(b"new")
        manager.commit()
    assert committed_data(db) == b"new"


def test_blob_whose_data_was_in_an_aborted_savepoint_is_refused(db: Database) -> None:
    manager = transaction.TransactionManager()
    with db.connect(manager) as connection:
        blob = connection.root["blob"] = Blob(b"data")
        manager.savepoint()
        blob.open().close()
        manager.abort()
        connection.root["blob"] = blob
        with pytest.raises(StateLoadError, match="lost its data"):
            manager.commit()
        manager.abort()


@pytest.mark.parametrize(("mode", "expected"), [("a", b"data+"), ("r+", b"+ata")])
@pytest.mark.parametrize("wrap", [lambda storage: storage, ZlibStorage])
def test_zodb_keeps_the_content_of_an_evicted_blob(
    tmp_path, db_address, open_storage, wrap, mode, expected
) -> None:
    storage = open_storage(db_address, blob_dir=tmp_path / "blobs")
    manager = transaction.TransactionManager()
    db = ZODB.DB(wrap(storage))
    blob = db.open(manager).root()["blob"] = Blob(b"data")
    manager.commit()
    blob._p_activate()
    Path(blob.committed()).unlink()
    with (
        mock.patch(
            "raftstorage.client.cluster.calls.blobs.download", side_effect=ClientDisconnected("mock failure")
        ),
        pytest.raises(ClientDisconnected),
    ):
        blob.open(mode)
    manager.abort()
    with blob.open(mode) as file:
        file.write(b"+")
    manager.commit()
    with db.transaction() as connection, connection.root()["blob"].open() as file:
        assert file.read() == expected


@pytest.mark.parametrize("is_retried", [False, True])
def test_incomplete_working_copy_is_not_committed(db: Database, is_retried: bool) -> None:
    with db.transaction() as connection:
        connection.root["blob"] = Blob(b"data")
    with db.transaction() as connection:
        blob = connection.root["blob"]
        with mock.patch("shutil.copyfileobj", side_effect=OSError), pytest.raises(OSError):
            blob.open("a")
        if is_retried:
            with blob.open("a") as file:
                file.write(b"+")
    assert committed_data(db) == (b"data+" if is_retried else b"data")


def test_rollback_discards_the_content_that_a_later_savepoint_stored(db: Database) -> None:
    with db.transaction() as connection:
        blob = connection.root["blob"] = Blob(b"first")
        first = connection.transaction_manager.savepoint()
        with blob.open("w") as file:
            file.write(b"second")
        connection.transaction_manager.savepoint()
        first.rollback()
    assert committed_data(db) == b"first"
