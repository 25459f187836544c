"""Copying transactions with blobs into and out of an embedded database."""

from __future__ import annotations

import contextlib
import os
import pickle
import time
import zlib
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import transaction
import ZODB
import ZODB.POSException as E
import zope.interface
from persistent.mapping import PersistentMapping
from raftstorage.client import ClientStorage
from raftstorage.client.storage import blob_staging
from raftstorage.client.storage.commit import restore
from raftstorage.client.storage.storage import ClientStorage as Storage
from raftstorage.node.transactions.uploads import UploadScheduler
from raftstorage.proto import BLOB_CHUNK_BYTES
from ZODB.blob import Blob, copyTransactionsFromTo, is_blob_record
from ZODB.FileStorage import FileStorage
from ZODB.interfaces import IStorageIteration
from ZODB.utils import p64

from tests.unit.client.blobs.blob_cluster import BlobCluster, content
from tests.unit.client.blobs.directories import stray_files

pytestmark = pytest.mark.integration

SIZES = [0, 10, BLOB_CHUNK_BYTES, BLOB_CHUNK_BYTES + 1, 5 * BLOB_CHUNK_BYTES + 3, 200_000, 200_000, 200_000]


@pytest.fixture
def opened(disk_directory: Path) -> Iterator[Callable[[Any], Any]]:
    """Provide a function that registers a storage to be closed before its directory is removed."""
    with contextlib.ExitStack() as stack:

        def open_(storage: Any) -> Any:
            stack.callback(storage.close)
            return storage

        yield open_


@pytest.fixture
def files(tmp_path: Path, opened: Callable[[Any], Any]) -> FileStorage:
    """Return a FileStorage with blobs of SIZES. One blob was changed, and that change was undone."""
    path = str(tmp_path / "source")
    db = ZODB.DB(FileStorage(path, blob_dir=f"{path}.blobs"))
    connection = db.open()
    for number, size in enumerate(SIZES):
        connection.root()[number] = Blob(content(size, number))
        if number % 3:
            transaction.commit()
    connection.root()["mixed"] = {"blobs": [Blob(b"a"), Blob(b"b")], "text": "x" * 300_000}
    transaction.commit()
    with connection.root()[1].open("w") as file:
        file.write(b"changed")
    transaction.commit()
    db.undo(db.undoLog(0, 1)[0]["id"])
    transaction.commit()
    connection.close()
    db.close()
    return opened(FileStorage(path, blob_dir=f"{path}.blobs"))


def dump_transactions(storage: Any) -> list[Any]:
    """Return all transactions with their records and blobs."""
    found = []
    for each in storage.iterator():
        records = []
        for record in each:
            blob = None
            if is_blob_record(record.data):
                with (
                    contextlib.suppress(E.POSKeyError),
                    storage.openCommittedBlobFile(record.oid, record.tid) as f,
                ):
                    blob = f.read()
            records.append((record.oid, record.data, blob))
        found.append((each.tid, each.user, each.description, each.extension_bytes, sorted(records)))
    return found


def test_blobs_survive_a_copy_in_and_out(
    files: FileStorage, db_address: str, tmp_path: Path, opened: Callable[[Any], Any]
) -> None:
    inside = opened(ClientStorage(db_address, blob_dir=tmp_path / "cache"))
    seen: list[tuple[int, int]] = []
    inside.copyTransactionsFrom(files, progress=lambda count, size: seen.append((count, size)))
    before = dump_transactions(files)
    assert dump_transactions(inside) == before
    assert len(seen) == len(before)
    assert sum(blob is not None for *_, records in before for *_, blob in records) == len(SIZES) + 2 + 2

    outside = opened(FileStorage(str(tmp_path / "out"), blob_dir=str(tmp_path / "out.blobs")))
    outside.copyTransactionsFrom(inside)
    assert dump_transactions(outside) == before

    again = opened(ClientStorage(f"{db_address}-2", blob_dir=tmp_path / "cache-2", blob_cache_size=0))
    copyTransactionsFromTo(inside, again)  # through restoreBlob
    assert dump_transactions(again) == before
    assert stray_files(tmp_path / "cache") == stray_files(tmp_path / "cache-2") == []


def test_blobs_are_copied_from_one_cluster_to_another(
    files: FileStorage, db_address: str, tmp_path: Path, opened: Callable[[Any], Any]
) -> None:
    one = opened(ClientStorage(db_address, blob_dir=tmp_path / "cache", blob_cache_size=100_000))
    one.copyTransactionsFrom(files)
    other = opened(ClientStorage(f"{db_address}-2", blob_dir=tmp_path / "cache-2"))
    other.copyTransactionsFrom(one)
    assert dump_transactions(other) == dump_transactions(files)


@zope.interface.implementer(IStorageIteration)
class Wrapper:
    """A storage proxy that does not declare all its interfaces, like the one RelStorage's zodbconvert passes."""

    def __init__(self, storage: Any) -> None:
        self._storage = storage

    def __getattr__(self, name: str) -> Any:
        return getattr(self._storage, name)


def test_copying_in_needs_no_blob_dir_and_no_declared_blob_interface(
    files: FileStorage, db_address: str, tmp_path: Path, opened: Callable[[Any], Any]
) -> None:
    opened(ClientStorage(db_address)).copyTransactionsFrom(Wrapper(files))
    assert dump_transactions(opened(ClientStorage(db_address, blob_dir=tmp_path / "cache"))) == dump_transactions(
        files
    )


def test_unavailable_blobs_raise_instead_of_being_skipped(
    files: FileStorage, db_address: str, opened: Callable[[Any], Any]
) -> None:
    blind = opened(ClientStorage(db_address))
    blind.copyTransactionsFrom(files)
    other = opened(ClientStorage(f"{db_address}-2"))
    with pytest.raises(E.Unsupported, match="open it with a blob_dir"):
        other.copyTransactionsFrom(blind)


def test_a_record_is_never_copied_without_its_blob(
    files: FileStorage, db_address: str, tmp_path: Path, opened: Callable[[Any], Any]
) -> None:
    lost = max((tmp_path / "source.blobs").rglob("*.blob"))
    oid, tid = files.fshelper.splitBlobFilename(str(lost))
    only_names = blob_staging.blob_opener(SimpleNamespace(loadBlob=files.loadBlob))
    assert only_names is not None
    with only_names(oid, tid) as file:
        assert file.read() == lost.read_bytes()
    named = f"object {oid.hex()} of transaction {tid.hex()} is a blob"
    lost.unlink()
    inside = opened(ClientStorage(db_address, blob_dir=tmp_path / "cache"))
    with pytest.raises(E.POSKeyError, match=f"{named} whose file is missing"):
        inside.copyTransactionsFrom(files)
    stored_tids = [each.tid for each in inside.iterator()]
    assert stored_tids == [each.tid for each in files.iterator() if each.tid < tid]
    files.close()
    blind = opened(FileStorage(str(tmp_path / "source"), read_only=True))
    assert blob_staging.blob_opener(blind) is None
    with pytest.raises(E.Unsupported, match=r"is a blob, but .* open it with a blob_dir"):
        opened(ClientStorage(f"{db_address}-2")).copyTransactionsFrom(blind)


@pytest.mark.parametrize("protocol", [1, 2, 3])
def test_may_have_blob_recognizes_records_that_cannot_be_blobs(protocol: int) -> None:
    """Only a record with a readable class, in any historical format, can be ruled out. An encrypted one cannot."""
    state = pickle.dumps({"data": {}}, protocol)
    for made in (PersistentMapping, (PersistentMapping, ()), (("persistent.mapping", "PersistentMapping"), None)):
        data = pickle.dumps(made, protocol) + state
        assert not blob_staging.may_have_blob(data)
        assert not blob_staging.may_have_blob(b".z" + zlib.compress(data + os.urandom(5000)))
    for other in (
        pickle.dumps(Blob, protocol) + state,
        b".z" + zlib.compress(pickle.dumps(Blob, protocol) + state),
        b".zip",
        b"(U\x05abcX",
        b"((U\x01a",
        b"",
        b".h6162",
        pickle.dumps("a"),
    ):
        assert blob_staging.may_have_blob(other)


def test_a_repeated_copy_uses_the_same_transaction_id(files: FileStorage) -> None:
    fake = BlobCluster()
    fake.max_record_bytes = fake.max_transaction_bytes = 0
    try:
        storage = Storage(fake.addresses)
        prepared = [
            [
                restore._prepare(
                    storage.cluster, each, blob_staging.BlobCopier(storage.cluster, files), b"", previous
                )
                for each in files.iterator()
            ]
            for previous in (b"", (1).to_bytes(8))
        ]
        one, other = prepared
        for a, b in zip(one, other, strict=True):
            assert a.call.message.transaction_id == b.call.message.transaction_id
            for each in (*a.uploads, *b.uploads):
                each.wait()
        assert [bool(a.uploads) for a in one].count(True) > 3
        assert one[1].call != other[1].call  # the blobs have different upload ids
        storage.close()
    finally:
        fake.stop()


def test_small_uploads_run_concurrently_within_the_window(monkeypatch: pytest.MonkeyPatch) -> None:
    in_flight: list[int] = []
    peak = 0

    class Slow:
        def __init__(self, cluster: Any, data: bytes) -> None:
            nonlocal peak
            self.blob = type("Blob", (), {"size": len(data)})()
            in_flight.append(len(data))
            peak = max(peak, sum(in_flight))

        def wait(self) -> None:
            in_flight.remove(self.blob.size)

    monkeypatch.setattr(blob_staging, "SmallUpload", Slow)
    copies = blob_staging.BlobCopier(None, None)  # type: ignore[arg-type]
    for number in range(50):
        copies._start_small_upload(bytes(200_000 + number))
    assert blob_staging.WINDOW_BYTES - 250_000 < peak <= blob_staging.WINDOW_BYTES


def test_restore_blob_can_be_called_directly(
    db_address: str, tmp_path: Path, opened: Callable[[Any], Any]
) -> None:
    from ZODB.Connection import TransactionMetaData

    from tests.unit.client.blobs.blob_cluster import RECORD

    storage = opened(ClientStorage(db_address, blob_dir=tmp_path / "cache"))
    source = tmp_path / "source"
    source.write_bytes(b"restored")
    meta = TransactionMetaData()
    storage.tpc_begin(meta, p64(77))
    storage.restoreBlob(p64(5), p64(77), RECORD, str(source), None, meta)
    storage.tpc_vote(meta)
    assert storage.tpc_finish(meta) == p64(77)
    assert Path(storage.loadBlob(p64(5), p64(77))).read_bytes() == b"restored"
    assert not source.exists()
    assert storage.loadSerial(p64(5), p64(77)) == RECORD


def test_uploads_do_not_expire_while_the_source_delays_the_next_blob(
    nodes, tmp_path, opened, monkeypatch, wait_for
):
    """Imports, restores and secondary sites all upload through `BlobCopier`. The leader's clock is a mock."""

    def add_chunk_with_mock_clock(scheduler, *arguments):
        scheduler._wall_clock, scheduler.expire_seconds, scheduler._next_expiry_check = lambda: leader.time, 0, 0
        leader.blobs = scheduler._engine.blobs
        add_chunk(scheduler, *arguments)

    def open_slowly(record):
        for _ in range(2 if leader.blobs else 0):
            leader.time += 2400
            wait_for(lambda: not leader.blobs.has_stale_uploads(leader.time * 1000), "the renewals")
        return source.openCommittedBlobFile(record.oid, record.tid) if is_blob_record(record.data) else None

    source = FileStorage(str(tmp_path / "source"), blob_dir=str(tmp_path / "source.blobs"))
    with opened(ZODB.DB(source)).transaction() as connection:
        connection.root.blobs = [Blob(content(5 * BLOB_CHUNK_BYTES + number, number)) for number in range(3)]
    leader, add_chunk = SimpleNamespace(time=int(time.time()), blobs=None), UploadScheduler.add_chunk
    monkeypatch.setattr(UploadScheduler, "add_chunk", add_chunk_with_mock_clock)
    monkeypatch.setattr(blob_staging, "RENEWAL_INTERVAL_SECONDS", 0.02)
    monkeypatch.setattr(blob_staging, "RENEWAL_BATCH_UPLOADS", 1)
    source.blob_of = open_slowly
    target = opened(ClientStorage(nodes.addresses, blob_dir=tmp_path / "cache"))
    target.copyTransactionsFrom(source)
    assert leader.time > time.time() + 7200
    assert dump_transactions(target) == dump_transactions(source)
