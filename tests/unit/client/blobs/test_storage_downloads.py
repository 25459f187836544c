"""Loading blobs from a fake cluster: replicas that fail, lag or send corrupt data, and a full local disk."""

from __future__ import annotations

import os
import threading
from pathlib import Path
from typing import Any

import pytest
import ZODB.POSException as E
from raftstorage.client import ClientStorage
from raftstorage.client.cluster.calls import blobs
from raftstorage.client.cluster.loop import run_in_loop
from raftstorage.client.storage.errors import (
    BlobDamaged,
    BlobDirectoryFull,
    ClientDisconnected,
)
from raftstorage.proto import storage_pb2 as pb
from ZODB.utils import p64

from tests.unit.client.blobs.blob_cluster import (
    CHUNK,
    LARGE,
    OID,
    BlobCluster,
    commit,
    read_blob,
    remove_cached_file,
)
from tests.unit.client.blobs.directories import stray_files
from tests.unit.conftest import Node


@pytest.fixture
def tid(storage: ClientStorage, source: Path) -> bytes:
    """Return the tid of a large blob that is in the cluster but not in the local cache."""
    found = commit(storage, source, LARGE, OID)
    remove_cached_file(storage, found)
    return found


def queried_nodes(cluster: BlobCluster) -> list[int]:
    """Return the ids of the nodes that received blob requests."""
    return [number for number, node in cluster.nodes.items() if node.served["load_blob"]]


def test_a_download_resumes_on_another_replica_when_one_fails(
    mock_cluster: BlobCluster, storage: ClientStorage, tid: bytes
) -> None:
    requested = []

    def lose(node: Node, offset: int) -> None:
        requested.append((node.node_id, offset))
        if offset == 20 * CHUNK:
            mock_cluster.on_piece = lambda node, offset: requested.append((node.node_id, offset))
            node.silent = True
            for queue in node.sessions:
                queue.put_nowait(None)

    mock_cluster.on_piece = lose
    assert read_blob(storage, tid) == LARGE
    first = requested[0][0]
    others = [offset for node, offset in requested if node != first]
    assert others
    assert min(others) > 0  # pieces already received were not requested again


def test_a_replica_that_sends_corrupt_data_is_skipped(
    mock_cluster: BlobCluster, storage: ClientStorage, tid: bytes, home: Path
) -> None:
    def flip(piece: pb.BlobData) -> None:
        piece.data = bytes([piece.data[0] ^ 1]) + piece.data[1:]

    mock_cluster.damage = {2: flip, 3: flip}
    for replica in storage.cluster._replicas.table.connected():
        replica.weight = 0 if replica.node_id == 1 else 100  # the intact replica is tried last
    assert read_blob(storage, tid) == LARGE
    assert sorted(queried_nodes(mock_cluster)) == [1, 2, 3]
    mock_cluster.damage[1] = flip
    remove_cached_file(storage, tid)
    with pytest.raises(BlobDamaged, match=OID.hex()):
        storage.loadBlob(OID, tid)
    assert stray_files(home) == []
    assert not Path(storage.fshelper.getBlobFilename(OID, tid)).exists()


def test_a_replica_that_sends_truncated_data_is_skipped(
    mock_cluster: BlobCluster, storage: ClientStorage, tid: bytes
) -> None:
    def cut(piece: pb.BlobData) -> None:
        piece.data = piece.data[:-1]

    mock_cluster.damage = {2: cut, 3: cut}
    assert read_blob(storage, tid) == LARGE


def test_a_lagging_replica_is_skipped(mock_cluster: BlobCluster, storage: ClientStorage, tid: bytes) -> None:
    mock_cluster.nodes[2].lagging = mock_cluster.nodes[3].lagging = True
    assert read_blob(storage, tid) == LARGE


def test_a_missing_blob_raises_pos_key_error(storage: ClientStorage, tid: bytes) -> None:
    for call in (storage.loadBlob, storage.openCommittedBlobFile):
        with pytest.raises(E.POSKeyError):
            call(OID, p64(3))
        with pytest.raises(E.POSKeyError):
            call(p64(99), tid)


def test_a_full_local_disk_raises_blob_directory_full(
    storage: ClientStorage, tid: bytes, home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(*args: object) -> int:
        raise OSError(28, os.strerror(28))

    monkeypatch.setattr(blobs.os, "pwrite", full)
    with pytest.raises(BlobDirectoryFull, match=str(home)) as caught:
        storage.loadBlob(OID, tid)
    assert isinstance(caught.value, E.StorageSystemError)
    assert stray_files(home) == []
    monkeypatch.undo()
    assert read_blob(storage, tid) == LARGE


def test_a_download_fails_when_the_storage_is_closed(
    mock_cluster: BlobCluster, storage: ClientStorage, tid: bytes, home: Path
) -> None:
    requested = threading.Event()

    def hold(node: Node, offset: int) -> None:
        node.silent = True
        requested.set()

    mock_cluster.on_piece = hold
    errors = []

    def load() -> None:
        try:
            storage.loadBlob(OID, tid)
        except ClientDisconnected as error:
            errors.append(error)

    thread = threading.Thread(target=load)
    thread.start()
    assert requested.wait(60)
    storage.close()
    thread.join(60)
    assert len(errors) == 1
    assert stray_files(home) == []


def test_a_slow_disk_does_not_cause_unbounded_buffering(
    mock_cluster: BlobCluster, storage: ClientStorage, tid: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    peak = 0
    real = os.pwrite
    sinks: list[blobs.FileSink] = []
    init = blobs.FileSink.__init__

    def note(self: blobs.FileSink, descriptor: int) -> None:
        init(self, descriptor)
        sinks.append(self)

    def slow(*args: Any) -> int:
        nonlocal peak
        peak = max(peak, sinks[0].queued_pieces)
        run_in_loop(lambda: None)
        return real(*args)

    monkeypatch.setattr(blobs.FileSink, "__init__", note)
    monkeypatch.setattr(blobs.os, "pwrite", slow)
    assert read_blob(storage, tid) == LARGE
    assert peak <= 16
