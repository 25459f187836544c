"""Writes a Data.fs from a short description, for tables of cases.

In "1p: 0>1 1; 2: 0 1-", the packed transaction 1 stores the root with a reference to object 1, and object 1.
Transaction 2 stores the root without references, and deletes object 1.
"""

from __future__ import annotations

import io
import pickle
from contextlib import closing
from pathlib import Path
from typing import Any

from raftstorage.ops.transfer.copy import CopyResult
from raftstorage.ops.transfer.exporter import export_database
from raftstorage.ops.transfer.opening import open_source, open_target
from ZODB.Connection import TransactionMetaData
from ZODB.FileStorage import FileStorage
from ZODB.TimeStamp import TimeStamp
from ZODB.utils import p64, u64


def make_tid(number: int) -> bytes:
    """Consecutive numbers give adjacent tids, so that a bound that is off by one matters."""
    return p64(u64(TimeStamp(2020, 1, 1, 0, 0, 0.0).raw()) + number)


def pickle_references(*references: object) -> bytes:
    """Return a record with these persistent references."""

    class Pickler(pickle.Pickler):
        def persistent_id(self, value: object) -> object:
            return references[value] if isinstance(value, int) else None

    pickler = Pickler(file := io.BytesIO(), 3)
    pickler.dump(dict)
    pickler.dump(list(range(len(references))))
    return file.getvalue()


def write_history(path: Path, history: str, **metadata: Any) -> Path:
    """Append the transactions of `history` to the file. Each gets the same `metadata`."""
    with closing(FileStorage(str(path))) as storage:
        for header, records in (each.split(":") for each in history.split(";") if each):
            tid, transaction = make_tid(int(header.removesuffix("p"))), TransactionMetaData(**metadata)
            storage.tpc_begin(transaction, tid, "p" if header.endswith("p") else " ")
            for record in records.split():
                oid, *references = (p64(int(each)) for each in record.removesuffix("-").split(">"))
                data = None if record.endswith("-") else pickle_references(*references)
                storage.restore(oid, tid, data, "", None, transaction)
            storage.tpc_vote(transaction)
            storage.tpc_finish(transaction)
    return path


def copy_between(source: Path | str, target: Path | str, **options: Any) -> CopyResult:
    """Copy without a cluster, which takes only milliseconds."""
    with open_source(str(source)) as opened_source, open_target(str(target)) as opened_target:
        return export_database(opened_source, opened_target, **options)
