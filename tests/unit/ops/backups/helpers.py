"""Helpers shared by the tests of the backup writer."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from raftstorage.client import Blob, Database
from raftstorage.client.storage.snapshot_reader import transaction_pages
from raftstorage.proto import storage_pb2 as pb


def commit(db: Database) -> None:
    def change(connection: Any) -> None:
        root = connection.root()
        root[str(len(root))] = Blob(b"%d" % len(root) * 100)

    db.run(change)


def one_by_one(*args: Any, **kwargs: Any) -> Iterator[pb.Transactions]:
    for page in transaction_pages(*args, **kwargs):
        for each in page.transactions:
            yield pb.Transactions(transactions=[each], packed=page.packed)
