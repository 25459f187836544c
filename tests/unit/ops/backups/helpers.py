"""Helpers shared by the tests of the backup writer."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from raftstorage.client import Blob, Database
from raftstorage.client.storage.history.transaction_reader import TransactionReader
from raftstorage.proto import storage_pb2 as pb


def commit(db: Database) -> None:
    def change(connection: Any) -> None:
        root = connection.root()
        root[str(len(root))] = Blob(b"%d" % len(root) * 100)

    db.run(change)


_read_pages = TransactionReader.pages


def one_by_one(*args: Any, **kwargs: Any) -> Iterator[pb.Transactions]:
    for page in _read_pages(*args, **kwargs):
        for each in page.transactions:
            yield pb.Transactions(transactions=[each], packed=page.packed)
