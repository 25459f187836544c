"""Undoing and packing earlier revisions of blobs, on an in-process node."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path

import pytest
import transaction
import ZODB
from raftstorage.client import ClientStorage
from ZODB import POSException
from ZODB.blob import Blob
from ZODB.Connection import TransactionMetaData

pytestmark = pytest.mark.integration


@pytest.fixture
def db(db_address: str, tmp_path: Path) -> Iterator[ZODB.DB]:
    made = ZODB.DB(ClientStorage(db_address, blob_dir=tmp_path / "blobs"))
    yield made
    made.close()


def write(db: ZODB.DB, data: bytes) -> bytes:
    """Write to the root's blob, and return the transaction's undo id."""
    with db.transaction() as connection:
        blob = connection.root().setdefault("blob", Blob())
        with blob.open("w") as file:
            file.write(data)
    return db.undoLog(0, 1)[0]["id"]  # type: ignore[no-any-return]


def read(db: ZODB.DB) -> bytes:
    with db.transaction() as connection, connection.root()["blob"].open() as file:
        return file.read()  # type: ignore[no-any-return]


def undo(db: ZODB.DB, *ids: bytes) -> None:
    with transaction.manager:
        db.undoMultiple(ids)


def test_undoing_an_older_change_does_not_drop_the_newer_one(db: ZODB.DB) -> None:
    """All revisions of a blob have identical records, so only the blob contents show the difference."""
    write(db, b"one")
    older = write(db, b"two")
    newer = write(db, b"three")
    with pytest.raises(POSException.UndoError):
        undo(db, older)
    assert read(db) == b"three"
    undo(db, newer, older)
    assert read(db) == b"one"


def test_change_whose_content_was_restored_can_be_undone(db: ZODB.DB) -> None:
    write(db, b"one")
    changed = write(db, b"two")
    write(db, b"three")
    write(db, b"two")
    undo(db, changed)
    assert read(db) == b"one"


@pytest.mark.parametrize("file_state", ["missing", "unverified"])
def test_blob_packed_during_a_read_raises_read_conflict(db, db_address, tmp_path, file_state) -> None:
    """The record is still cached, but the file has to be fetched or verified. The transaction is retried."""
    write(db, b"one")
    other = ZODB.DB(ClientStorage(db_address, blob_dir=tmp_path / "others"))
    manager = transaction.TransactionManager()
    connection = other.open(manager)
    blob = connection.root()["blob"]
    blob._p_activate()
    write(db, b"two")
    db.pack()
    for path in (tmp_path / "others").rglob("*.blob"):
        path.unlink() if file_state == "missing" else os.utime(path, (1, 1))
    with pytest.raises(POSException.ReadConflictError):
        blob.open()
    manager.begin()
    with blob.open() as file:
        assert file.read() == b"two"
    manager.abort()
    connection.close()
    other.close()


def test_a_discarded_blob_is_left_out_of_the_commit(db: ZODB.DB) -> None:
    write(db, b"one")
    with db.transaction() as connection:
        oid = connection.root()["blob"]._p_oid
    storage, metadata = db.storage, TransactionMetaData()
    record, serial = storage.load(oid)
    file = Path(storage.temporaryDirectory(), "two")
    file.write_bytes(b"two")
    storage.tpc_begin(metadata)
    storage.storeBlob(oid, serial, record, str(file), "", metadata)
    storage.discard_pending([oid], metadata)
    storage.tpc_vote(metadata)
    storage.tpc_finish(metadata)
    assert storage.getTid(oid) == serial
