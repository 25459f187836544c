"""A storage with `wait=False` opens while no node is running, and works as soon as one starts."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import ZODB
from raftstorage.client import ClientStorage
from raftstorage.client.cache.disk import CacheFile
from raftstorage.client.cache.memory import RecordCache
from raftstorage.client.routing.retry import Backoff
from raftstorage.client.storage import lifecycle
from raftstorage.client.storage.errors import ClientDisconnected, WrongCluster
from ZODB import POSException
from ZODB.blob import Blob
from ZODB.interfaces import IBlobStorage
from ZODB.utils import maxtid, z64

from tests.unit.client.blobs.blob_cluster import BlobCluster, commit
from tests.unit.conftest import CLUSTER_ID, FakeCluster, tid_of

OID = tid_of(1000)  # the nodes allocate oids starting at 1
#: The timeout for calls that are expected to fail. Calls that are expected to succeed use `LONG`.
SHORT, LONG = 0.05, 60.0


@pytest.fixture
def mock_cluster() -> Iterator[BlobCluster]:
    """A fake cluster that does not listen until `start` is called."""
    fake = BlobCluster()
    fake.stop()
    yield fake
    fake.stop()


def start(cluster: FakeCluster) -> None:
    for node_id in cluster.nodes:
        cluster.restart(node_id)


@pytest.fixture
def open_one(mock_cluster: FakeCluster, open_storage: Callable[..., Any]) -> Callable[..., Any]:
    return lambda **options: open_storage(mock_cluster.addresses, wait=False, **{"wait_timeout": LONG, **options})


def test_calls_raise_while_no_node_is_running(open_one: Callable[..., Any], tmp_path: Path) -> None:
    storage = open_one(wait_timeout=SHORT, blob_dir=tmp_path / "blobs", cache_path=tmp_path / "cache")
    assert not storage.is_connected()
    calls: list[Callable[[], object]] = [
        lambda: storage.load(z64),
        lambda: storage.loadBefore(z64, maxtid),
        lambda: storage.loadBlob(OID, OID),
        lambda: ZODB.DB(storage),
        storage.new_oid,
        storage.lastTransaction,
        storage.sortKey,
        storage.temporaryDirectory,
        storage.pack,
    ]
    for call in calls:
        with pytest.raises(ClientDisconnected, match="no node could be reached yet"):
            call()


def test_storage_works_once_a_node_is_running(mock_cluster: FakeCluster, open_storage: Callable[..., Any]) -> None:
    storage = open_storage(iter(mock_cluster.addresses.split(",")), wait=False, wait_timeout=LONG)
    waiting = threading.Thread(target=storage.lastTransaction)
    waiting.start()
    start(mock_cluster)
    waiting.join()
    with ZODB.DB(storage).transaction() as connection:
        connection.root()["n"] = 1
    assert storage.is_connected()
    assert storage.load(z64)[1] == mock_cluster.last


def test_database_registered_before_connecting_gets_invalidations(
    mock_cluster: FakeCluster, open_one: Callable[..., Any], wait_for: Callable[..., Any]
) -> None:
    invalidations: list[tuple[bytes, list[bytes]]] = []

    class Listener:
        transform_record_data = untransform_record_data = staticmethod(lambda data: data)

        def invalidate(self, tid: bytes, oids: list[bytes]) -> None:
            invalidations.append((tid, list(oids)))

    storage = open_one()
    storage.registerDB(Listener())
    start(mock_cluster)
    storage.lastTransaction()
    tid = mock_cluster.commit_elsewhere(OID)
    wait_for(lambda: invalidations, "the change")
    assert invalidations == [(tid, [OID])]


def test_blobs(mock_cluster: FakeCluster, open_one: Callable[..., Any], tmp_path: Path) -> None:
    home = tmp_path / "blobs"
    storage = open_one(blob_dir=home)
    assert IBlobStorage.providedBy(storage)  # ZODB.DB checks the interfaces before it makes any call
    assert storage.blob_dir == str(home)
    start(mock_cluster)
    tid = commit(storage, tmp_path / "source", b"bytes", OID)
    assert Path(storage.loadBlob(OID, tid)).read_bytes() == b"bytes"
    assert (home / ".cluster").read_text() == CLUSTER_ID
    with ZODB.DB(storage).transaction() as connection:
        connection.root()["blob"] = Blob(b"more")


def test_other_open_errors_are_raised_until_they_are_fixed(
    mock_cluster: FakeCluster,
    open_one: Callable[..., Any],
    tmp_path: Path,
    wait_for: Callable[..., Any],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(lifecycle, "RETRY_DELAY_SECONDS", 0.01)
    marker = tmp_path / "blobs" / ".cluster"
    marker.parent.mkdir()
    marker.write_text("another")
    storage = open_one(blob_dir=marker.parent)
    start(mock_cluster)
    wait_for(lambda: storage._opener._error, "the refusal")
    for _ in range(9):
        with pytest.raises(WrongCluster, match=r"holds blobs of another database \(id another,") as raised:
            storage.load(OID)
    assert len(raised.traceback) < 9  # the traceback does not grow with each call
    assert not storage.is_connected()
    marker.unlink()
    wait_for(storage.is_connected, "the storage to be open")
    assert storage.lastTransaction() == mock_cluster.last


def test_close_before_any_node_was_reachable(
    mock_cluster: FakeCluster,
    open_one: Callable[..., Any],
    wait_for: Callable[..., Any],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The storage is closed during the backoff between connection attempts."""
    pausing: set[Backoff] = set()  # may include those of another storage in this process
    monkeypatch.setattr(Backoff, "next", lambda self, random: pausing.add(self) or 600.0)
    storage = open_one()
    wait_for(lambda: len(pausing) >= len(mock_cluster.nodes), "all dials to fail")
    errors: list[BaseException] = []

    def wait() -> None:
        try:
            storage.lastTransaction()
        except ClientDisconnected as error:
            errors.append(error)

    waiting = threading.Thread(target=wait)
    waiting.start()
    storage.close()
    waiting.join()
    assert [str(error) for error in errors] == ["the storage is closed"]
    start(mock_cluster)
    with pytest.raises(ClientDisconnected, match="the storage is closed"):
        storage.load(z64)
    assert not any(node.seen for node in mock_cluster.nodes.values())


def test_invalid_arguments_are_reported_immediately(
    mock_cluster: FakeCluster, open_one: Callable[..., Any]
) -> None:
    storage = open_one(read_only=True)
    assert storage.isReadOnly()
    assert storage.getName() == mock_cluster.addresses
    with pytest.raises(POSException.ReadOnlyError):
        storage.new_oid()
    with pytest.raises(POSException.Unsupported):
        storage.temporaryDirectory()
    with pytest.raises(ValueError, match="not an address"):
        ClientStorage("nowhere", wait=False)
    with pytest.raises(ValueError, match="set the limits on its nodes"):
        open_one(max_record_bytes=1000)


def test_cache_file_is_preserved_if_no_node_is_reachable(
    mock_cluster: FakeCluster, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """The storage also does not wait for a node a second time."""
    path = tmp_path / "cache"
    file = CacheFile.open(path)
    assert file is not None
    cache = RecordCache()
    cache.restore(tid_of(5), [])
    file.save(cache, CLUSTER_ID)
    file.close()
    before = path.read_bytes()
    with caplog.at_level(logging.WARNING), pytest.raises(ClientDisconnected):
        ClientStorage(mock_cluster.addresses, wait_timeout=SHORT, cache_path=path)
    assert "discarding the persistent cache" not in caplog.text
    assert path.read_bytes() == before
