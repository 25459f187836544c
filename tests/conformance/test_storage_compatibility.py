"""Methods of ZODB's storages and ZEO's client that applications call although no interface declares them.

Each is implemented, or listed with a reason. docs/guide/migrating.md has the methods that users may miss.
"""

from __future__ import annotations

import inspect
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest
from persistent.TimeStamp import TimeStamp
from raftstorage.client import ClientStorage
from ZEO.ClientStorage import ClientStorage as ZEOStorage
from ZODB.BaseStorage import BaseStorage, TransactionRecord
from ZODB.DemoStorage import DemoStorage
from ZODB.FileStorage import FileStorage
from ZODB.MappingStorage import MappingStorage
from ZODB.mvccadapter import MVCCAdapter
from ZODB.POSException import POSKeyError
from ZODB.utils import maxtid, p64, z64

from tests.support.commits import commit

if TYPE_CHECKING:
    from raftstorage.ops.local import LocalCluster

OID = p64(1)
DAY = 86_400.0

_SERVER = "a ZEO server calls it"
_INTERNAL = "a part of how that storage is made"
#: Public names of other storages that RaftStorage lacks, with the reasons.
NOT_IMPLEMENTED = {
    "answer_to_the_ultimate_question": _INTERNAL,
    "checkData": _INTERNAL,
    "checkTxn": _INTERNAL,
    "cleanup": "removes a database's files: tests call it; a client does not remove a cluster",
    "fail": _INTERNAL,
    "getExtensionMethods": "ZEO's servers asked for it until ZEO 4, and every storage answered {}",
    "getTxnFromData": _INTERNAL,
    "info": _SERVER,
    "invalidateCache": _SERVER,
    "invalidateTransaction": _SERVER,
    "is_blob_record": _INTERNAL,
    "is_read_only": "isReadOnly",
    "lastTid": "getTid, and lastTransaction",
    "new_addr": "members are learnt",
    "not_in_transaction": _INTERNAL,
    "notify_connected": _SERVER,
    "notify_disconnected": _SERVER,
    "opened": "whether close() was called: in memory only, for tests",
    "packer": _INTERNAL,
    "pop": "DemoStorages on top of one another; any storage may stand below one",
    "push": "DemoStorages on top of one another; any storage may stand below one",
    "receiveBlobChunk": _SERVER,
    "receiveBlobStart": _SERVER,
    "receiveBlobStop": _SERVER,
    "server_status": "`raftstorage status`, and the metrics of nodes and clients",
    "set_max_oid": "who restores a larger oid moves it",
    "set_server_addr": _SERVER,
    "tpc_end": _INTERNAL,
}

#: Methods that do not accept all arguments of the other storages, with the reasons.
OTHER_ARGUMENTS = {
    ("history", FileStorage): "a filter, which no other storage takes",
    ("pack", ZEOStorage): "wait and days by position, where FileStorage has gc: here they have to be named",
    ("tpc_abort", ZEOStorage): "a timeout, for its tests",
}

#: The IMVCCStorage methods by which ZODB recognizes a storage with its own MVCC, such as RelStorage.
MVCC = ("new_instance", "release", "poll_invalidations")


@pytest.mark.parametrize(
    "other", [FileStorage, MappingStorage, DemoStorage, BaseStorage, ZEOStorage], ids=lambda each: each.__module__
)
def test_has_the_methods_of_other_storages(other: type) -> None:
    theirs = {name for name in dir(other) if not name.startswith("_") and callable(getattr(other, name))}
    assert {name for name in theirs if not hasattr(ClientStorage, name)} <= set(NOT_IMPLEMENTED)
    assert not [name for name in NOT_IMPLEMENTED if hasattr(ClientStorage, name)]


@pytest.mark.parametrize("other", [FileStorage, ZEOStorage], ids=lambda each: each.__module__)
def test_accepts_the_arguments_of_other_storages(other: type) -> None:
    """Covers positional and keyword arguments, except the constructors' options."""
    for name, theirs in inspect.getmembers(other, inspect.isfunction):
        ours = getattr(ClientStorage, name, None)
        if name.startswith("_") or ours is None:
            continue
        expected = [each for each in inspect.signature(theirs).parameters.values() if each.name != "self"]
        needed = [each for each in expected if each.default is each.empty]
        signature = inspect.signature(ours)
        signature.bind(None, *needed)  # TypeError when it takes fewer or more
        if (name, other) not in OTHER_ARGUMENTS:
            signature.bind(None, *expected)


@pytest.fixture
def storage(disk_directory: Path) -> Iterator[ClientStorage]:
    storage = ClientStorage(f"embedded:{disk_directory}/database")
    yield storage
    storage.close()


def test_optional_arguments_can_be_omitted(storage: ClientStorage) -> None:
    first = commit(storage, {OID: (z64, b"one")})
    second = commit(storage, {OID: (first, b"two")})
    assert [each["time"] for each in storage.undoLog()] == [TimeStamp(t).timeTime() for t in (second, first)]
    assert storage.undoLog() == storage.undoInfo() == storage.undoLog(0, -20, None)
    assert storage.load(OID) == storage.load(OID, "") == (b"two", second)
    assert storage.getTid(OID) == second
    assert [each["tid"] for each in storage.history(OID)] == [second]
    assert [len(storage.history(OID, size)) for size in (0, 1, 2, 3, 1 << 40)] == [0, 1, 2, 2, 2]
    assert len(storage) == 1
    assert storage.getSize() > 0
    assert isinstance(storage.sortKey(), str)
    with pytest.raises(POSKeyError):
        storage.getTid(p64(2))


def test_pack_as_zeos_client_is_called(storage: ClientStorage) -> None:
    """`zeopack` and cron jobs: without a time, and with days to go back."""
    first = commit(storage, {OID: (z64, b"one")})
    second = commit(storage, {OID: (first, b"two")})
    storage.pack(days=1)
    assert storage.loadSerial(OID, first) == b"one"
    storage.pack(time.time() + 1, None, wait=True, days=1)
    assert storage.loadSerial(OID, first) == b"one"
    storage.pack(gc=False)
    assert len(storage.history(OID, 10)) == 1
    with pytest.raises(POSKeyError):
        storage.loadSerial(OID, first)
    assert storage.loadBefore(OID, maxtid) == (b"two", second, None)


def test_copies_with_words(storage: ClientStorage, tmp_path: Path) -> None:
    source = MappingStorage()
    t = TransactionRecord(p64(5), " ", b"ann", b"", b"")
    source.tpc_begin(t, t.tid)
    source.store(OID, z64, b"data", "", t)
    source.tpc_vote(t)
    tid = source.tpc_finish(t) or source.lastTransaction()
    storage.copyTransactionsFrom(source, 1)
    assert storage.load(OID) == (b"data", tid)


def test_a_storage_without_mvcc_of_its_own_is_wrapped(storage: ClientStorage) -> None:
    import ZODB

    assert not [name for name in MVCC if hasattr(storage, name)]
    assert isinstance(ZODB.DB(storage)._mvcc_storage, MVCCAdapter)


def test_is_connected(
    cluster: LocalCluster, open_storage: Callable[..., Any], wait_for: Callable[..., Any]
) -> None:
    storage = open_storage(cluster.addresses)
    assert storage.is_connected()
    wait_for(lambda: not storage.cluster.describe_unreachable(), "the streams to all nodes")
    cluster.kill(cluster.leader(timeout=60.0))
    assert storage.is_connected()
    for i in range(len(cluster)):
        if cluster.is_running(i):
            cluster.kill(i)
    wait_for(lambda: not storage.is_connected(), "the streams to close")
    for i in range(len(cluster)):
        cluster.start(i)
    wait_for(lambda: storage.is_connected(test=True), "the streams to reconnect")
    storage.close()
    assert not storage.is_connected()
