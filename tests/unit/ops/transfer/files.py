"""Helpers that create and read Data.fs files, and that run imports and exports."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import transaction
import ZODB
from persistent.mapping import PersistentMapping
from raftstorage.ops.transfer.clusters import ClusterEndpoint
from raftstorage.ops.transfer.copy import CopyResult
from raftstorage.ops.transfer.exporter import export_database
from raftstorage.ops.transfer.importer import import_database
from raftstorage.ops.transfer.opening import open_source, open_target
from ZODB.FileStorage import FileIterator, FileStorage


def make_datafs(path: Path, count: int = 7) -> Path:
    """Create a Data.fs with `count` changes of one object, each with a user and an extension.

    An object's creation and the last change are then undone, so the file has back pointers and a record without
    data.
    """
    db = ZODB.DB(FileStorage(str(path)))
    manager = transaction.TransactionManager()
    connection = db.open(manager)
    root = connection.root()
    root["m"], root["other"] = PersistentMapping(), PersistentMapping()
    manager.commit()
    for n in range(count):
        change(root, manager, n)
    manager.get().note("an object whose creation is undone")
    root["late"] = PersistentMapping(x=1)
    manager.commit()
    db.undo(db.undoInfo(0, 1)[0]["id"], manager.get())
    manager.commit()
    db.undo(db.undoInfo(2, 3)[0]["id"], manager.get())
    manager.commit()
    connection.close()
    db.close()
    return path


def change(root: Any, manager: Any, n: int) -> None:
    current = manager.get()
    current.user = f"user {n} größer"
    current.note(f"number {n}")
    current.setExtendedInfo("n", n)
    root["m"][n] = "x" * n
    manager.commit()


def append_changes(path: Path, start: int, count: int) -> None:
    """Append `count` more changes, numbered from `start`."""
    db = ZODB.DB(FileStorage(str(path)))
    manager = transaction.TransactionManager()
    connection = db.open(manager)
    for n in range(start, start + count):
        change(connection.root(), manager, n)
    connection.close()
    db.close()


def content(transactions: Any) -> list[tuple[Any, ...]]:
    """Return the transactions' complete content as tuples, including back pointers."""
    return [
        (
            t.tid, _status(t.status), t.user, t.description, t.extension_bytes,
            [(r.oid, r.tid, r.data, r.data_txn) for r in t],
        )
        for t in transactions
    ]  # fmt: skip


def _status(status: str | bytes) -> str:
    return status if isinstance(status, str) else status.decode()


def content_of(path: Path) -> list[tuple[Any, ...]]:
    return content(FileIterator(str(path)))


def offsets(path: Path) -> list[int]:
    """Return the file offset of each transaction."""
    return [t._tpos for t in FileIterator(str(path))]


def run_import(
    source: Path | str,
    db_address: str,
    *,
    blob_dir: Path | None = None,
    wait_timeout: float = 30.0,
    **options: Any,
) -> CopyResult:
    """Do what `raftstorage import` does."""
    with open_source(str(source), blob_dir) as endpoint, ClusterEndpoint(db_address, wait_timeout) as cluster:
        return import_database(endpoint, cluster, **options)


def run_export(
    target: Path | str,
    db_address: str,
    *,
    blob_dir: Path | None = None,
    wait_timeout: float = 30.0,
    without_majority: bool = False,
    **options: Any,
) -> CopyResult:
    """Do what `raftstorage export` does."""
    with (
        ClusterEndpoint(db_address, wait_timeout, read_only=True, without_majority=without_majority) as cluster,
        open_target(str(target), blob_dir) as endpoint,
    ):
        return export_database(cluster, endpoint, **options)
