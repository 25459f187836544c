"""Undoes transactions through the storage API, and builds records whose conflicts can be resolved."""

from __future__ import annotations

from base64 import encodebytes
from collections.abc import Callable

from raftstorage.client import ClientStorage
from ZODB.Connection import TransactionMetaData
from ZODB.tests.ConflictResolution import PCounter
from ZODB.tests.StorageTestBase import zodb_pickle

from tests.support.commits import commit_with


def undo(storage: ClientStorage, *tids: bytes, before_vote: Callable[[], object] = lambda: None) -> bytes:
    def store(transaction: TransactionMetaData) -> None:
        for tid in tids:
            storage.undo(encodebytes(tid).rstrip(), transaction)
        before_vote()

    return commit_with(storage, store)


def counter(value: int) -> bytes:
    made = PCounter()
    made._value = value
    data: bytes = zodb_pickle(made)
    return data
