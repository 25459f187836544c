"""Jobs take small blobs from the pages of transactions, and download those that a page lacks or has garbled."""

from __future__ import annotations

import os
from contextlib import closing

import pytest
from raftstorage.client import open as open_database
from raftstorage.client.backup.archive import Archive
from raftstorage.client.backup.locations import open_store
from raftstorage.client.backup.storage import BackupStorage
from raftstorage.client.storage.history import transaction_reader
from raftstorage.client.storage.history.transaction_reader import TransactionReader
from raftstorage.node.engine.blob_data.blobs import Blobs
from raftstorage.node.service.offloading import OffloadHandlers
from raftstorage.node.service.reads import transaction_pages
from raftstorage.ops.backups.writer import back_up
from raftstorage.ops.transfer.clusters import ClusterEndpoint
from raftstorage.ops.transfer.exporter import export_database
from raftstorage.ops.transfer.opening import open_target
from raftstorage.proto.tids import Z64
from ZODB.blob import Blob

from tests.support.in_process import SECONDS

pytestmark = pytest.mark.integration

CONTENTS = [os.urandom(10_000) for _ in range(12)]


@pytest.fixture
def downloads(monkeypatch):
    """The LoadBlob requests that the node receives. A mock keeps the embedded client from reading directly."""
    monkeypatch.setattr(Blobs, "find_blob", lambda *_: None)
    requests, load_blob = [], OffloadHandlers.load_blob
    monkeypatch.setattr(
        OffloadHandlers, "load_blob", lambda *args: (requests.append(args[1]), load_blob(*args))[1]
    )
    return requests


@pytest.fixture
def db(tmp_path, downloads):
    with open_database(f"embedded:{tmp_path}/db", blob_dir=tmp_path / "blobs") as db:
        with db.transaction() as connection:
            connection.root()["blobs"] = [Blob(data) for data in CONTENTS]
        yield db


@pytest.mark.parametrize("node", ["current", "older", "garbling"])
def test_a_backup_downloads_only_the_blobs_that_pages_do_not_bring(db, downloads, tmp_path, monkeypatch, node):
    add_blob_data = transaction_pages._add_blob_data

    def mock_add_blob_data(engine, page, max_bytes):
        if node == "older":
            return 0
        with monkeypatch.context() as patch:
            patch.setattr(Blobs, "load_blob", lambda *_: (bytes(10_000), 0, 0))
            return (yield from add_blob_data(engine, page, max_bytes))

    if node != "current":
        monkeypatch.setattr(transaction_pages, "_add_blob_data", mock_add_blob_data)
    location = str(tmp_path / "backup")
    back_up(Archive(open_store(location)), db.storage.cluster)
    assert len(downloads) == (0 if node == "current" else len(CONTENTS))
    saved = []
    with closing(BackupStorage(location)) as backup:
        for record in (record for each in db.storage.iterator() for record in each if record.blob):
            with backup.openCommittedBlobFile(record.oid, record.tid) as file:
                saved.append(file.read())
    assert sorted(saved) == sorted(CONTENTS)


@pytest.mark.parametrize("target", ["file", "cluster"])
def test_an_export_downloads_no_blob_that_a_page_has_brought(db, downloads, tmp_path, target):
    db.close()
    with (
        ClusterEndpoint(f"embedded:{tmp_path}/db", SECONDS) as source,
        ClusterEndpoint(f"embedded:{tmp_path}/copy", SECONDS)
        if target == "cluster"
        else open_target(str(tmp_path / "Data.fs"), tmp_path / "exported") as endpoint,
    ):
        downloads.clear()  # opening an endpoint probes for blob support
        assert export_database(source, endpoint).copied.blobs == len(CONTENTS)
    assert not downloads


def test_a_transaction_holds_at_most_two_pages_of_blobs(db, monkeypatch):
    monkeypatch.setattr(transaction_reader, "PAGE_BYTES", 25_000)
    last = db.storage.lastTransaction()
    reader = TransactionReader(db.storage.cluster, last, on_pack="raise", with_small_blobs=True)
    records = [record for each in reader.transactions(Z64, last) for record in each if record.blob]
    included = [record.blob_data for record in records if record.blob_data]
    assert len(records) == len(CONTENTS)
    assert 3 < len(included) <= 6 and set(included) <= set(CONTENTS)
