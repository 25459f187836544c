"""An emptied root has the same record as a new root, which any number of processes may create concurrently."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing

import pytest
import ZODB
from raftstorage.client import ClientStorage
from transaction import TransactionManager
from ZODB.POSException import ConflictError

pytestmark = pytest.mark.integration


def test_emptying_the_root_conflicts_with_a_concurrent_change(
    db_address: str, open_storage: Callable[..., ClientStorage]
) -> None:
    manager = TransactionManager()
    with closing(ZODB.DB(open_storage(db_address))) as db, closing(db.open(manager)) as connection:
        with manager:
            connection.root()["first"] = 1
        del connection.root()["first"]
        with db.transaction() as other:
            other.root()["second"] = 2
        with pytest.raises(ConflictError):
            manager.commit()
        manager.abort()
