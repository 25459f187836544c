"""A copy whose blob is refused commits all earlier transactions, and names the transaction and the object."""

from contextlib import closing
from itertools import chain, count
from unittest.mock import Mock

import pytest
from raftstorage.client import ClientStorage, RecordTooLarge, StorageBusy
from raftstorage.client.cluster.calls.blobs import BlobCarrier, SmallUpload
from raftstorage.client.cluster.catalog import Catalog
from raftstorage.client.storage import blob_staging
from raftstorage.proto import BLOB_CHUNK_BYTES, MAX_PART_BYTES

from tests.support.in_process import SECONDS
from tests.support.runs import BLOB_RECORD, MockSource, MockTransaction, describe_copy

MAX_BLOB_BYTES = 1000
pytestmark = [pytest.mark.integration, pytest.mark.nodes(max_blob_bytes=MAX_BLOB_BYTES)]

_numbers = count()


@pytest.fixture
def target(shared_nodes, tmp_path):
    Catalog(shared_nodes.addresses, False, SECONDS).create([name := f"db{next(_numbers)}"])
    with closing(ClientStorage(shared_nodes.addresses, storage=name, blob_dir=tmp_path / "cache")) as storage:
        yield storage


@pytest.mark.parametrize("position", [0, 25])
@pytest.mark.parametrize("path", ["small", "large", "full upload window", "carried", "carried in parts"])
def test_a_copy_stops_at_the_refused_blob_and_resumes(target, monkeypatch, tmp_path, path, position):
    source = MockSource(50)
    refused = source.history[position]
    refused.data, refused.blob = BLOB_RECORD, bytes(1 + (BLOB_CHUNK_BYTES if path == "large" else MAX_BLOB_BYTES))
    if path == "large":
        (tmp_path / "large").write_bytes(refused.blob)
        source.blob_of = lambda record: (
            (tmp_path / "large").open("rb") if record.oid == refused.oid else MockSource.blob_of(source, record)
        )
    if path == "full upload window":  # each upload waits for the one before
        monkeypatch.setattr(blob_staging, "WINDOW_BYTES", 1)
        monkeypatch.setattr(BlobCarrier, "has_room", lambda *_: False)
    if path.startswith("carried"):  # a mock of an earlier leader with a higher limit
        monkeypatch.setattr(BlobCarrier, "has_room", lambda *_: True)
    if path == "carried in parts":
        refused.data = BLOB_RECORD + bytes(MAX_PART_BYTES)
    message = (
        f"^transaction {refused.tid.hex()}: cannot upload the blob of object {refused.oid.hex()}: .* 1000 bytes"
    )
    with pytest.raises(RecordTooLarge, match=message):
        target.copyTransactionsFrom(source)
    assert describe_copy(target) == source.describe()[:position]
    refused.blob = b"smaller"
    (tmp_path / "large").write_bytes(refused.blob)
    target.copyTransactionsFrom(source)
    assert describe_copy(target) == source.describe()


def test_a_refused_blob_stops_the_uploads_of_its_transaction(target, monkeypatch):
    source = MockSource(50)
    for each in source.history:
        each.data, each.blob = BLOB_RECORD, b"blob"
    first, refused = source.history[0], source.history[5]
    refused.blob = bytes(1 + MAX_BLOB_BYTES)
    records = list(chain(*source.history))
    monkeypatch.setattr(MockTransaction, "__iter__", lambda _: iter(records))
    source.iterator = lambda: [first]
    monkeypatch.setattr(blob_staging, "WINDOW_BYTES", 1)
    monkeypatch.setattr(BlobCarrier, "has_room", lambda *_: False)
    source.blob_of = Mock(wraps=source.blob_of)
    with pytest.raises(RecordTooLarge, match=f"^transaction {first.tid.hex()}: .* object {refused.oid.hex()}: "):
        target.copyTransactionsFrom(source)
    assert source.blob_of.call_count == 7


@pytest.mark.parametrize("window_bytes", [1, blob_staging.WINDOW_BYTES], ids=["full upload window", "small"])
@pytest.mark.parametrize("position", [0, 29])
def test_a_copy_stops_at_an_upload_that_times_out_and_resumes(target, monkeypatch, position, window_bytes):
    source = MockSource(50)
    failed, wait = source.history[position], SmallUpload.wait
    failed.data, failed.blob = BLOB_RECORD, bytes(MAX_BLOB_BYTES)

    def time_out(upload):
        wait(upload)
        if upload.blob.size == MAX_BLOB_BYTES:
            raise StorageBusy("a mock timeout")

    monkeypatch.setattr(blob_staging, "WINDOW_BYTES", window_bytes)
    monkeypatch.setattr(BlobCarrier, "has_room", lambda *_: False)
    with monkeypatch.context() as patch:
        patch.setattr(SmallUpload, "wait", time_out)
        with pytest.raises(StorageBusy, match="a mock timeout"):
            target.copyTransactionsFrom(source)
    assert describe_copy(target) == source.describe()[:position]
    target.copyTransactionsFrom(source)
    assert describe_copy(target) == source.describe()
