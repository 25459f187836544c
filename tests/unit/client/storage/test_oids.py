"""Allocation of new oids from a range that the client has reserved in advance."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from persistent.TimeStamp import TimeStamp
from raftstorage.client import ClientStorage
from ZODB.Connection import TransactionMetaData
from ZODB.MappingStorage import MappingStorage
from ZODB.utils import p64, u64, z64

pytestmark = pytest.mark.integration


@pytest.fixture
def storage(db_address: str) -> Iterator[ClientStorage]:
    client = ClientStorage(db_address)
    yield client
    client.close()


@pytest.mark.parametrize("how", ["here", "elsewhere", "copied"])
def test_restored_oids_are_not_allocated(storage: ClientStorage, db_address: str, how: str) -> None:
    given = u64(storage.new_oid())
    oid, tid = p64(given + 7), TimeStamp(2020, 1, 1, 0, 0, 0.0).raw()
    writer = ClientStorage(db_address) if how == "elsewhere" else storage
    t = TransactionMetaData()
    if how == "copied":
        source = MappingStorage()
        source.tpc_begin(t, tid)
        source.store(oid, z64, b"restored", "", t)
        source.tpc_vote(t)
        source.tpc_finish(t)
        storage.copyTransactionsFrom(source)
    else:
        writer.tpc_begin(t, tid)
        writer.restore(oid, tid, b"restored", "", None, t)
        writer.tpc_vote(t)
        writer.tpc_finish(t)
    storage.cluster.invalidations.wait_for(tid, 60)
    assert u64(storage.new_oid()) == given + 8
    if writer is not storage:
        writer.close()
