"""A finalizer can run while its thread holds a lock of the client, and must never wait for that lock."""

import contextlib
from concurrent.futures import ThreadPoolExecutor

import pytest
import transaction
import ZODB
from persistent.mapping import PersistentMapping
from raftstorage.client import ClientStorage
from ZODB.POSException import StorageError
from ZODB.utils import p64

WORK = {
    "abort": lambda connection: connection.transaction_manager.abort(),
    "begin": lambda connection: connection.transaction_manager.begin(),
    "prefetch": lambda connection: connection.prefetch(connection.root()["ghost"]),
    "load": lambda connection: connection.root()["ghost"]._p_activate(),
    "commit": lambda connection: (connection.root().update(n=1), connection.transaction_manager.commit()),
}


@pytest.mark.parametrize("work", WORK)
def test_finalizer_inside_the_cache_while_an_invalidation_arrives(mock_cluster, wait_for, work):
    class Finalized:
        def __del__(self):
            tid = mock_cluster.commit_elsewhere(p64(999))
            wait_for(lambda: db.storage.cluster.invalidations.accepted == tid, "the invalidation")
            try:
                outcomes.append(WORK[work](connection))
            except StorageError as error:
                outcomes.append(str(error))

    def finalize_an_object():
        """The cache iterates over this under its lock."""
        Finalized()
        yield from ()

    with contextlib.closing(ZODB.DB(ClientStorage(mock_cluster.addresses))) as db, db.transaction() as connection:
        connection.root()["ghost"] = PersistentMapping()
    storage, outcomes = ClientStorage(mock_cluster.addresses, consistency="latest", read_ahead=0), []
    with contextlib.closing(ZODB.DB(storage)) as db, ThreadPoolExecutor(1) as pool:
        connection = db.open(transaction.TransactionManager())
        connection.root()._p_activate()
        pool.submit(storage.cache.invalidate, storage.lastTransaction(), finalize_an_object()).result()
        (outcome,) = outcomes
        assert "would wait for itself" in outcome if work in ("load", "commit") else not isinstance(outcome, str)
        connection.transaction_manager.begin()
        assert connection.root()["ghost"] == {}
