"""A transaction's small blobs are uploaded concurrently, to a fake cluster."""

from __future__ import annotations

import os

import pytest
from raftstorage.client.cluster.calls import blobs as remote
from raftstorage.client.cluster.loop import run_in_loop
from raftstorage.client.storage import blob_staging
from raftstorage.client.storage.errors import RecordTooLarge
from raftstorage.proto import storage_pb2 as pb
from ZODB.Connection import TransactionMetaData
from ZODB.utils import p64, z64

from tests.unit.client.blobs.blob_cluster import CHUNK, RECORD, content
from tests.unit.client.blobs.directories import stray_files


def commit_blobs(cluster, storage, source, sizes):
    """Commit a blob of each size in one transaction, and check what the cluster has stored."""
    transaction, contents = TransactionMetaData(), [content(size, seed) for seed, size in enumerate(sizes)]
    storage.tpc_begin(transaction)
    try:
        for number, data in enumerate(contents, 1):
            source.write_bytes(data)
            storage.storeBlob(p64(number), z64, RECORD, os.fspath(source), "", transaction)
        storage.tpc_vote(transaction)
        tid = storage.tpc_finish(transaction)
    finally:
        storage.tpc_abort(transaction)
    assert [cluster.blobs[p64(number), tid] for number in range(1, len(sizes) + 1)] == contents


def test_the_leader_receives_all_small_blobs_before_it_responds(mock_cluster, storage, source, monkeypatch):
    answer, held = mock_cluster.answer, []

    def hold_responses(node, kind, request):
        event = answer(node, kind, request)
        if kind != "blob_chunk":
            return event
        assert not request.blob_chunk.restored  # which would exempt the blob from a quota
        event.id = request.id
        held.append(event)
        if len(held) == 10:
            for each in reversed(held):
                node.publish(each)
        return None

    monkeypatch.setattr(mock_cluster, "answer", hold_responses)
    commit_blobs(mock_cluster, storage, source, [50_000] * 10)


@pytest.mark.parametrize(("size", "expected"), [(1, 5), (CHUNK // 2, 4), (CHUNK, 2)])
def test_the_uploads_in_flight_are_limited(mock_cluster, storage, source, monkeypatch, size, expected):
    in_flight, counts = set(), []

    class CountedUpload(remote.SmallUpload):
        def __init__(self, *arguments, **options):
            super().__init__(*arguments, **options)
            in_flight.add(self)
            counts.append(len(in_flight))

        def wait(self):
            super().wait()
            in_flight.remove(self)

    monkeypatch.setattr(remote, "SmallUpload", CountedUpload)
    monkeypatch.setattr(remote, "MAX_SMALL_UPLOADS", 5)
    commit_blobs(mock_cluster, storage, source, [size] * 8)
    assert max(counts) == expected and not in_flight


def test_a_copy_limits_its_uploads_in_flight(storage, monkeypatch):
    """The uploads are mocks."""
    in_flight, counts = set(), []

    class MockUpload:
        def __init__(self, cluster, data, **_):
            self.blob = pb.Blob(size=len(data))
            in_flight.add(self)
            counts.append(len(in_flight))

        def wait(self):
            in_flight.remove(self)

    monkeypatch.setattr(blob_staging, "SmallUpload", MockUpload)
    monkeypatch.setattr(remote, "MAX_SMALL_UPLOADS", 5)
    copier = blob_staging.BlobCopier(storage.cluster, None, lambda: None)
    for _ in range(8):
        copier._start_small_upload(b"data")
    assert max(counts) == 5


@pytest.mark.parametrize("fault", ["none", "lose_request", "lose_response_to", "failover", "busy"])
def test_blobs_of_mixed_sizes_reach_their_objects(mock_cluster, storage, source, fault):
    if fault == "failover":
        mock_cluster.on_chunk = lambda _: setattr(mock_cluster, "leader", 2)
    elif fault == "busy":
        mock_cluster.fail_next["blob_chunk"] = [pb.BUSY] * 3
    elif fault != "none":
        run_in_loop(lambda: setattr(mock_cluster.nodes[1], fault, "blob_chunk"))
    commit_blobs(mock_cluster, storage, source, [9, 0, 50_000, CHUNK + 1, 9, CHUNK, 3 * CHUNK, 1])


def test_a_refused_blob_discards_all_uploads_after_they_have_ended(
    mock_cluster, storage, source, home, monkeypatch
):
    discarded = {}
    monkeypatch.setattr(
        remote,
        "discard_uploads",
        lambda _, ids: discarded.update({each: each in mock_cluster.uploads for each in ids}),
    )
    mock_cluster.fail_next["blob_chunk"] = [pb.TOO_LARGE]
    with pytest.raises(RecordTooLarge):
        commit_blobs(mock_cluster, storage, source, [1000] * 6)
    assert sorted(discarded.values()) == [False] + [True] * 5
    assert stray_files(home) == []


def test_small_files_of_a_shared_directory_are_synced(mock_cluster, open_client, source, home, monkeypatch):
    sizes = []
    monkeypatch.setattr(remote, "sync", lambda descriptor: sizes.append(os.fstat(descriptor).st_size))
    commit_blobs(mock_cluster, open_client(home, shared_blob_dir=True), source, [1, 2, 3])
    assert sizes == [1, 2, 3]
