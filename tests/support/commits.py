"""Builds transactions through the storage API, and commits those of a connection."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from ZODB.blob import Blob
from ZODB.Connection import TransactionMetaData
from ZODB.tests.StorageTestBase import zodb_pickle
from ZODB.utils import z64


def commit_with(
    storage: Any,
    store: Callable[[TransactionMetaData], object],
    *,
    tid: bytes | None = None,
    status: str = " ",
    before_finish: Callable[[], object] = lambda: None,
    on_finish: Callable[[bytes], object] = lambda tid: None,
    **metadata: Any,
) -> bytes:
    """Commit what `store` adds to a new transaction, and return its tid. Any error aborts the transaction.

    `tid` and `status` are passed to `tpc_begin`, `on_finish` to `tpc_finish`, and `metadata` to the transaction.
    """
    transaction = TransactionMetaData(**metadata)
    storage.tpc_begin(transaction, *(() if tid is None else (tid, status)))
    try:
        store(transaction)
        storage.tpc_vote(transaction)
        before_finish()
        committed: bytes = storage.tpc_finish(transaction, on_finish)
    except BaseException:
        storage.tpc_abort(transaction)
        raise
    return committed


def commit(
    storage: Any, changes: Mapping[bytes, tuple[bytes | None, bytes | None]], description: Any = "", **options: Any
) -> bytes:
    """Commit `{oid: (base serial, data)}`, where None as data deletes the object. See `commit_with`."""

    def store(transaction: TransactionMetaData) -> None:
        for oid, (serial, data) in changes.items():
            if data is None:
                storage.deleteObject(oid, serial, transaction)
            else:
                storage.store(oid, serial, data, "", transaction)

    return commit_with(storage, store, description=description, **options)


def commit_new(storage: Any, data: bytes) -> bytes:
    """Commit a new object, and return its oid."""
    oid: bytes = storage.new_oid()
    commit(storage, {oid: (z64, data)})
    return oid


def commit_blob(storage: Any, path: Path, data: bytes | None = None, **options: Any) -> tuple[bytes, bytes]:
    """Commit a new blob from the file at `path`, and return its oid and tid. See `commit_with`.

    If `data` is given, it is written to the file first. The commit consumes the file.
    """
    if data is not None:
        path.write_bytes(data)
    oid, record = storage.new_oid(), zodb_pickle(Blob())
    return oid, commit_with(
        storage, lambda t: storage.storeBlob(oid, z64, record, os.fspath(path), "", t), **options
    )


def commit_connection(connection: Any) -> bytes:
    """Commit the connection's transaction, and return the last tid of its storage."""
    connection.transaction_manager.commit()
    tid: bytes = connection.db().storage.lastTransaction()
    return tid
