"""When an `embedded:` database fills its disk, a pack frees space without a restart."""

from __future__ import annotations

import os
import time
from pathlib import Path

import pytest
from raftstorage.client import ClientStorage, StorageFull
from raftstorage.node.datadir.disk_space import DiskUsage
from ZODB.Connection import TransactionMetaData
from ZODB.utils import z64

from tests.support.commits import commit_new

pytestmark = pytest.mark.integration

MIB = 1 << 20
DISK = 100 * MIB


def test_a_pack_frees_space_on_a_full_disk(db_address: str, monkeypatch: pytest.MonkeyPatch) -> None:
    def measure(path: Path) -> DiskUsage:
        used = 0
        for file in (path / "db").glob("*"):
            try:
                used += file.stat().st_size
            except FileNotFoundError:
                continue  # RocksDB has already deleted the file
        return DiskUsage(DISK - used, DISK)

    monkeypatch.setattr("raftstorage.node.datadir.disk_space.disk_usage", measure)
    monkeypatch.setattr("raftstorage.node.datadir.disk_space.POLL_INTERVAL_SECONDS", 0.05)
    storage = ClientStorage(db_address)
    oid, serial = storage.new_oid(), z64
    storage.cluster.wait_timeout = 2.0
    with pytest.raises(StorageFull):
        for _ in range(DISK // MIB):
            meta = TransactionMetaData()
            storage.tpc_begin(meta)
            storage.store(oid, serial, os.urandom(4 * MIB), "", meta)
            storage.tpc_vote(meta)
            serial = storage.tpc_finish(meta)
    storage.cluster.wait_timeout = 60.0
    storage.tpc_abort(meta)
    storage.pack(time.time(), None, gc=False)
    for _ in range(5):
        commit_new(storage, os.urandom(4 * MIB))
    storage.close()
