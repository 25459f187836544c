"""A ZEO server on top of RaftStorage, for existing ZEO clients: ZEO's suite, and other clients' commits."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import ZEO
import ZODB
from raftstorage.client import ClientStorage
from raftstorage.node.engine.store.rocksdb import _has_background_threads
from raftstorage.ops.local import LocalCluster
from ZEO.tests import testZEO
from ZODB.utils import p64, u64, z64

from tests.conformance.cases import run_old_prefix

#: The tests of ZEO's suite that do not apply, with the reasons.
LEFT_OUT = {
    "test_checkDisconnectedOnThread2Close": "names a serial in text, which a FileStorage does not look at",
    "test_checkSecondBeginFails": "the same",
    "test_checkCommitLockVoteAbort": "leaves a coroutine of ZEO's behind",
    "test_checkCommitLockVoteClose": "the same",
    "test_checkCommitLockVoteFinish": "the same",
    "test_race_external_invalidate_vs_disconnect": "ZEO's client connects anew, for a minute",
}


@pytest.fixture(autouse=True)
def _choose_server_process(monkeypatch: pytest.MonkeyPatch) -> None:
    """Do not fork ZEO's server if an earlier test has left a RocksDB open: a flush would hang in the child.

    A store whose directory was replaced stays open on purpose, and several tests cause that.
    """
    if _has_background_threads():
        monkeypatch.setenv("ZEO_PROCESS_TYPE", "spawn")


def section(address: str) -> str:
    return f"%import raftstorage.client\n<raftstorage 1>\n {address}\n</raftstorage>"


@pytest.mark.nightly
@run_old_prefix
class TestBehindZeo(testZEO.FullGenericTests, testZEO.CommonBlobTests):  # type: ignore[misc]
    """The suite that ZEO runs on a FileStorage."""

    blob_cache_dir = None
    exception = None  # ZEO reads this 0.1 s after it has started the thread that sets it

    def getConfig(self) -> str:
        cwd = Path.cwd()  # a new one for each test
        return section(f"directory {cwd}/db\n blob-dir {cwd}/blobs")


for name in LEFT_OUT:
    setattr(TestBehindZeo, name, None)


def test_clients_of_a_zeo_server_see_what_others_commit(
    shared_cluster: LocalCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, wait_for: Callable[..., Any]
) -> None:
    monkeypatch.chdir(tmp_path)
    address, stop = ZEO.server(storage_conf=section(f"server {shared_cluster.addresses}"))
    through, direct = ZEO.DB(address), ZODB.DB(ClientStorage(shared_cluster.addresses))
    try:
        for number in range(3):
            with direct.transaction() as connection:
                connection.root()["number"] = number

            def seen(number: int = number) -> bool:
                with through.transaction() as connection:
                    return bool(connection.root().get("number") == number)

            wait_for(seen, "the change to arrive")
        with through.transaction() as connection:
            connection.root()["number"] += 1
        direct.storage.catch_up()  # the invalidation may still be on its way
        with direct.transaction() as connection:
            assert connection.root()["number"] == 3
    finally:
        through.close()
        direct.close()
        stop()


def test_zeo_server_sends_no_raftstorage_classes(shared_cluster: LocalCluster) -> None:
    """ZEO clients refuse to unpickle such classes."""
    storage = ClientStorage(shared_cluster.addresses)
    db = ZODB.DB(storage)
    for _ in range(2):  # from a node, then from the cache
        assert type(storage.loadBefore(z64, p64(u64(storage.lastTransaction()) + 1))) is tuple
    db.close()
