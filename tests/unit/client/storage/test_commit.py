"""Commits that involve several connections or resources."""

import pytest
import transaction
import ZODB
from persistent.mapping import PersistentMapping
from raftstorage.client import MemoryStorage
from raftstorage.client import open as open_database
from ZODB.POSException import StorageTransactionError


@pytest.mark.parametrize("in_memory", [False, True])
def test_two_connections_in_one_transaction_fail_and_release_the_lock(request, in_memory):
    storage = MemoryStorage() if in_memory else request.getfixturevalue("embedded")
    db = ZODB.DB(storage)
    with db.transaction() as connection:
        connection.root().update(a=PersistentMapping(), b=PersistentMapping())
    manager = transaction.TransactionManager()
    first, second = db.open(manager), db.open(manager)
    first.root()["a"]["x"] = second.root()["b"]["x"] = 1
    with pytest.raises(StorageTransactionError, match="only one connection"):
        manager.commit()
    manager.abort()
    first.root()["a"]["y"] = 2
    manager.commit()
    assert second.root() == {"a": {"y": 2}, "b": {}}
