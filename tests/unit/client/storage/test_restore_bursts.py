"""A copy overlaps the uploads of many transactions, and holds no transaction back during a long upload."""

from contextlib import closing
from unittest.mock import Mock

import pytest
import ZODB
from raftstorage.client import ClientStorage
from raftstorage.client.cluster import Cluster
from raftstorage.client.cluster.calls.blobs import BlobCarrier, SmallUpload
from raftstorage.client.storage import blob_staging
from raftstorage.client.storage.commit import restore
from raftstorage.proto import storage_pb2 as pb
from ZODB.blob import Blob
from ZODB.FileStorage import FileStorage

from tests.support.run_requests import list_commits

pytestmark = pytest.mark.integration

WINDOW = 8


@pytest.fixture
def copy_blobs(tmp_path, monkeypatch):
    """Return a function that copies one transaction for each blob, with a mock that carries no blob."""
    monkeypatch.setattr(BlobCarrier, "has_room", lambda carrier, size: False)
    monkeypatch.setattr(restore, "WINDOW_TRANSACTIONS", WINDOW)

    def copy(blobs, progress=None):
        source = FileStorage(str(tmp_path / "Data.fs"), blob_dir=str(tmp_path / "blobs"))
        target = ClientStorage(f"embedded:{tmp_path}/target", blob_dir=tmp_path / "cache")
        with closing(ZODB.DB(source)) as db, closing(target):
            for number, data in enumerate(blobs):
                with db.transaction() as connection:
                    connection.root()[number] = Blob(data)
            target.copyTransactionsFrom(source, progress=progress)
            assert target.lastTransaction() == source.lastTransaction()

    return copy


def test_half_a_window_of_uploads_starts_before_one_is_awaited(copy_blobs, monkeypatch):
    events, start, wait = [], SmallUpload.__init__, SmallUpload.wait
    monkeypatch.setattr(SmallUpload, "__init__", lambda *given: (events.append("s"), start(*given))[1])
    monkeypatch.setattr(SmallUpload, "wait", lambda upload: (events.append(" "), wait(upload)))
    copy_blobs([b"small"] * 4 * WINDOW)
    *bursts, _rest = "".join(events).split()
    assert min(map(len, bursts)) >= WINDOW // 2


def test_earlier_transactions_are_sent_before_a_large_upload(copy_blobs, monkeypatch):
    awaited, wait, upload, found = set(), SmallUpload.wait, blob_staging.upload, []
    monkeypatch.setattr(SmallUpload, "wait", lambda small: (awaited.add(small), wait(small)))
    monkeypatch.setattr(blob_staging, "upload", lambda *a, **k: (found.append(len(awaited)), upload(*a, **k))[1])
    copy_blobs([b"small"] * (WINDOW + 1) + [bytes(blob_staging.BLOB_CHUNK_BYTES + 1)])
    assert found == [WINDOW + 1]


def test_the_first_transactions_are_sent_before_a_large_upload(copy_blobs, monkeypatch):
    """Otherwise their uploads could expire in every attempt, and the copy would never advance."""
    sent, post, upload, found = set(), Cluster.post, blob_staging.upload, []

    def record_commit(cluster, address, call, *rest):
        if isinstance(call.message, pb.Commit):
            sent.update(each.transaction_id for each in list_commits(call.message))
        return post(cluster, address, call, *rest)

    monkeypatch.setattr(Cluster, "post", record_commit)
    monkeypatch.setattr(blob_staging, "upload", lambda *a, **k: (found.append(len(sent)), upload(*a, **k))[1])
    large = bytes(blob_staging.BLOB_CHUNK_BYTES + 1)
    copy_blobs([large, b"small", large])
    assert found == [1, 3]  # the first transaction creates the root


def test_an_error_before_a_large_upload_stops_the_copy_at_once(copy_blobs):
    progress = Mock(side_effect=InterruptedError)
    with pytest.raises(InterruptedError):
        copy_blobs([b"small", bytes(blob_staging.BLOB_CHUNK_BYTES + 1)], progress)
    assert progress.call_count == 1
