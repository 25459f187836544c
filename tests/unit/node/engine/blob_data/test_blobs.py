"""Tests of blob uploads, their assignment to records, and their removal from disk."""

from __future__ import annotations

import os
import shutil
from pathlib import Path

import pytest
import rocksdict
from raftstorage.node.engine.blob_data.blobs import MAX_EXPIRED_PER_COMMAND
from raftstorage.node.engine.schema import UPLOAD_OVERHEAD_BYTES, blob_key, read_record_header
from raftstorage.node.engine.store import rocksdb
from raftstorage.node.engine.store.kv import Change, DeleteRange
from raftstorage.node.engine.types import EngineError
from raftstorage.proto import BLOB_CHUNK_BYTES
from raftstorage.proto import storage_pb2 as pb

from tests.support.engine_commands import change, everything, feed, p64
from tests.support.engines import MemoryEngine, RocksEngine, StoreEngine
from tests.support.memory_store import MemoryStore
from tests.unit.node.engine.blob_commands import (
    DATA,
    OTHER,
    UP,
    blob_keys,
    chunk,
    commit,
    expire,
    upload,
    with_blob,
)
from tests.unit.node.engine.blob_model import crc
from tests.unit.node.engine.counting_store import CountingStore


def test_upload_can_be_used_only_once(engine: StoreEngine) -> None:
    feed(engine, *upload(DATA))
    assert engine.blobs.upload_size(UP) == len(DATA)
    outcome = feed(engine, *commit(10, with_blob(1)))[0]
    assert outcome.tid == p64(10) and engine.blobs.upload_size(UP) is None
    assert engine.blobs.load_blob(p64(1), p64(10), 0, 1 << 20) == (DATA, len(DATA), crc(DATA))
    assert everything(engine)[0].records[0].blob == pb.Blob(size=len(DATA), crc32c=crc(DATA))
    refused = feed(engine, *commit(20, with_blob(2)))[0]
    assert (refused.tid, refused.missing_blob_oid) == (None, p64(2)) and "not whole" in refused.rejection
    # Reusing the id starts a new, unrelated upload.
    assert feed(engine, chunk(3, b"abc"))[0].uploaded_bytes == 0
    assert feed(engine, chunk(0, b"abc"))[0].uploaded_bytes == 3
    assert feed(engine, *commit(20, with_blob(2, b"abc")))[0].tid == p64(20)
    assert engine.blobs.load_blob(p64(1), p64(10), 0, 1 << 20)[0] == DATA
    assert engine.blobs.load_blob(p64(2), p64(20), 1, 1 << 20) == (b"bc", 3, crc(b"abc"))


def test_two_records_cannot_use_the_same_upload(engine: StoreEngine) -> None:
    feed(engine, *upload(DATA))
    both = with_blob(1)
    both.MergeFrom(with_blob(2))
    assert feed(engine, *commit(10, both))[0].missing_blob_oid == p64(2)
    assert feed(engine, *commit(10, with_blob(1), with_blob(2)))[-1].missing_blob_oid == p64(2)
    assert engine.blobs.upload_size(UP) == len(DATA)
    assert engine.blobs.find_missing_upload(both.records) == p64(2)
    assert engine.blobs.find_missing_upload(with_blob(1).records) is None


def test_conflicting_or_duplicate_commit_leaves_uploads_unchanged(engine: StoreEngine) -> None:
    feed(engine, *commit(10, change(1)), *upload(DATA))
    assert feed(engine, *commit(20, with_blob(1)))[0].conflicts
    assert engine.blobs.upload_size(UP) == len(DATA)
    assert feed(engine, *commit(30, with_blob(1, base=10)))[0].tid == p64(30)
    feed(engine, *upload(b"other"))
    again = feed(engine, *commit(30, with_blob(1, b"other", base=30)))[0]
    assert again.is_duplicate and engine.blobs.upload_size(UP) == 5


def test_upload_is_released_when_its_fragments_are_orphaned(engine: StoreEngine) -> None:
    feed(engine, *upload(DATA))
    *fragments, _end = commit(10, with_blob(1), change(2), change(3))
    feed(engine, *fragments)
    assert engine.blobs.upload_size(UP) is None  # The fragment claims the upload.
    feed(engine, b"")  # The fragment is orphaned but not removed yet.
    assert engine.blobs.upload_size(UP) == len(DATA)
    outcome = feed(engine, *commit(10, with_blob(4), change(5)))[-1]
    assert outcome.tid == p64(10)
    feed(engine, *[b""] * 5, expire(1 << 40))  # The orphaned fragments are gone, and no sequence is open.
    assert not engine.state.orphaned
    assert engine.blobs.load_blob(p64(4), p64(10), 0, 1 << 20)[0] == DATA
    assert engine.blobs.upload_size(UP) is None


@pytest.mark.parametrize("is_shared", [False, True])
def test_a_removed_fragment_leaves_no_claim_on_its_blob(engine: StoreEngine, is_shared: bool) -> None:
    feed(engine, *upload(DATA), *commit(10, with_blob(1)), *upload(DATA))
    before = engine.state.data_bytes, engine.blobs.upload_bytes, blob_keys(engine)
    *fragments, _end = commit(20, with_blob(1, base=10, same_as=10) if is_shared else with_blob(2), change(3))
    feed(engine, *fragments, *[b""] * 5)
    assert not engine.state.orphaned
    assert (engine.state.data_bytes, engine.blobs.upload_bytes, blob_keys(engine)) == before
    assert engine.blobs.upload_size(UP) == len(DATA)
    assert engine.blobs.load_blob(p64(1), p64(10), 0, 1 << 20)[0] == DATA


def test_expiry_removes_idle_uploads_but_not_committed_blobs(engine: StoreEngine) -> None:
    for number in range(3):
        feed(engine, *upload(b"x" * number + b"y", b"%016d" % number, stamp=10 * number))
    feed(engine, *upload(DATA, OTHER, stamp=0), *commit(10, with_blob(1, upload_id=OTHER)))
    feed(engine, *upload(DATA, UP, stamp=0), *commit(20, with_blob(2), change(3)))
    assert engine.blobs.has_stale_uploads(1) and engine.blobs.has_stale_uploads(11)
    feed(engine, expire(11))
    assert [engine.blobs.upload_size(b"%016d" % number) for number in range(3)] == [None, None, 3]
    assert not engine.blobs.has_stale_uploads(20) and engine.blobs.has_stale_uploads(21)
    assert len(blob_keys(engine)) == 3
    for oid, tid in ((1, 10), (2, 20)):
        assert engine.blobs.load_blob(p64(oid), p64(tid), 0, 1 << 20)[0] == DATA
    feed(engine, chunk(3, b"z", b"%016d" % 2, stamp=30), expire(30))
    assert engine.blobs.upload_size(b"%016d" % 2) == 4


def test_expire_command_removes_a_limited_number_of_uploads() -> None:
    engine = MemoryEngine()
    for number in range(MAX_EXPIRED_PER_COMMAND + 5):
        feed(engine, chunk(0, b"abc", b"%016d" % number, stamp=MAX_EXPIRED_PER_COMMAND + 5 - number))
    feed(engine, expire(1 << 40))
    left = [number for number in range(MAX_EXPIRED_PER_COMMAND + 5) if engine.blobs.upload_size(b"%016d" % number)]
    assert left == [0, 1, 2, 3, 4] and engine.blobs.has_stale_uploads(1 << 40)
    feed(engine, expire(1 << 40))
    assert not engine.blobs.has_stale_uploads(1 << 40) and not blob_keys(engine)


def test_blob_is_removed_with_its_last_record(engine: StoreEngine) -> None:
    feed(engine, *upload(DATA), *commit(10, with_blob(1)))
    feed(engine, *commit(20, change(1, base=10)), *commit(30, with_blob(1, base=20, same_as=10)))
    feed(engine, *commit(40, with_blob(1, base=30, same_as=30)))
    for tid in (10, 30, 40):
        assert engine.blobs.load_blob(p64(1), p64(tid), 5, 9) == (DATA[5:14], len(DATA), crc(DATA))
    assert feed(engine, *commit(50, with_blob(1, base=40, same_as=20)))[0].missing_blob_oid == p64(1)
    assert feed(engine, *commit(50, with_blob(2, same_as=10)))[0].missing_blob_oid == p64(2)
    stubs = {key: read_record_header(key, sealed) for key, sealed in engine.state.store.scan("records", p64(1))}

    def forget(*tids: int) -> int:
        changes: list[Change] = []
        freed = sum(engine.blobs.release(stubs[p64(1) + p64(tid)], changes) for tid in tids)
        engine.state.store.write(changes)
        return freed

    assert forget(10, 20, 30) == 0
    assert engine.blobs.load_blob(p64(1), p64(40), 0, 9)[0] == DATA[:9]
    assert forget(40) == len(DATA)
    assert not blob_keys(engine)


def test_the_work_for_a_chunk_is_bounded() -> None:
    """Whatever the alignment of a chunk, at most the last stored chunk is read and rewritten."""
    store = CountingStore()
    engine = StoreEngine(store)
    feed(engine, chunk(0, b"x"))
    for _ in range(40):
        size = engine.blobs.upload_size(UP)
        assert size is not None
        store.counted()
        assert feed(engine, chunk(size, bytes(BLOB_CHUNK_BYTES)))[0].uploaded_bytes == size + BLOB_CHUNK_BYTES
        reads, changes, moved = store.counted()
        assert reads < 10 and changes < 10 and moved < 4 * BLOB_CHUNK_BYTES
    feed(engine, *commit(10, with_blob(1, b"x" + bytes(40 * BLOB_CHUNK_BYTES))))
    reads, changes, moved = store.counted()
    assert reads < 20 and changes < 20 and moved < 10_000  # No blob data is read or written.
    engine.blobs.load_blob(p64(1), p64(10), BLOB_CHUNK_BYTES - 1, BLOB_CHUNK_BYTES)
    assert store.counted()[2] < 3 * BLOB_CHUNK_BYTES


def test_missing_or_corrupt_chunk_raises(engine: StoreEngine) -> None:
    feed(engine, *upload(DATA), *commit(10, with_blob(1)))
    engine.state.store.write([("blobs", blob_key(1, 1), b"damaged" * 9)])
    assert engine.blobs.load_blob(p64(1), p64(10), 0, BLOB_CHUNK_BYTES)[0] == DATA[:BLOB_CHUNK_BYTES]
    with pytest.raises(EngineError, match="checksum"):
        engine.blobs.load_blob(p64(1), p64(10), 0, len(DATA))
    engine.state.store.write([("blobs", blob_key(1, 1), None)])
    with pytest.raises(EngineError, match="missing"):
        engine.blobs.load_blob(p64(1), p64(10), 0, len(DATA))


def test_digest_changes_with_one_byte_of_a_blob() -> None:
    digests = set()
    for flipped in (0, BLOB_CHUNK_BYTES, len(DATA) - 1, None):
        engine = MemoryEngine()
        data = bytearray(DATA)
        if flipped is not None:
            data[flipped] ^= 1
        feed(engine, *upload(bytes(data)))
        before = engine.digest()
        feed(engine, *commit(10, with_blob(1, bytes(data))))
        digests |= {before, engine.digest()}
    assert len(digests) == 8


def test_packed_blob_leaves_no_data(engine: StoreEngine) -> None:
    """The blob is committed in fragments, so its upload entry remains for a while."""
    feed(engine, *upload(DATA), *commit(10, with_blob(1), change(2), change(3)), *commit(20, change(1, base=10)))
    feed(engine, *upload(b"kept", OTHER), *commit(30, with_blob(2, b"kept", base=10, upload_id=OTHER)))
    before = engine.digest()
    pack = pb.PackCommand(pack_id=b"P" * 16, tid=p64(30))
    feed(engine, pb.Command(pack=pack).SerializeToString())
    packed = engine.digest()
    with pytest.raises(KeyError):
        engine.blobs.load_blob(p64(1), p64(10), 0, 1)
    assert feed(engine, *commit(40, with_blob(1, base=20, same_as=10)))[0].missing_blob_oid == p64(1)
    index = engine.applied_index
    while engine.packs.pack_step(1):
        assert engine.blobs.upload_size(UP) is None
    assert len({before, packed, engine.digest()}) == 3 and engine.applied_index == index
    assert engine.packs.pack_state().removed_bytes == len(DATA) + 2 * 4
    assert len(blob_keys(engine)) == 1
    assert engine.blobs.load_blob(p64(2), p64(30), 0, 9)[0] == b"kept"
    feed(engine, expire(1 << 40))
    assert not engine.blobs.has_stale_uploads(1 << 40) and len(blob_keys(engine)) == 1


# ---- on disk -------------------------------------------------------------------------------------------------


def names(directory: Path) -> set[str]:
    return {path.name for path in directory.iterdir() if path.suffix == ".blob"}


def test_large_values_are_in_blob_files_and_in_checkpoints(tmp_path: Path) -> None:
    engine = RocksEngine(tmp_path / "db")
    feed(engine, *upload(DATA), *commit(10, with_blob(1)))
    engine.flush()
    assert names(tmp_path / "db")
    engine.checkpoint(tmp_path / "copy")
    assert names(tmp_path / "copy") == names(tmp_path / "db")
    feed(engine, *upload(b"more" * 100_000, OTHER))
    engine.checkpoint(tmp_path / "with what was not flushed")
    for copy_name, more in (("copy", None), ("with what was not flushed", 400_000)):
        shutil.copytree(tmp_path / copy_name, tmp_path / f"{copy_name} elsewhere")
        copy = RocksEngine(tmp_path / f"{copy_name} elsewhere")
        assert copy.blobs.load_blob(p64(1), p64(10), 0, 1 << 20) == (DATA, len(DATA), crc(DATA))
        assert copy.blobs.upload_size(OTHER) == more
        copy.close()
    engine.close()
    name = min(names(tmp_path / "copy elsewhere"))
    file = tmp_path / "copy elsewhere" / name
    file.write_bytes(file.read_bytes()[: len(DATA) // 2])
    with pytest.raises(EngineError):
        RocksEngine(tmp_path / "copy elsewhere").blobs.load_blob(p64(1), p64(10), 0, 1 << 20)


def test_database_without_blob_files_still_works(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with_files = rocksdb._options

    def without(*sizes: int) -> rocksdict.Options:
        options = with_files(*sizes)
        options.set_enable_blob_files(False)
        return options

    monkeypatch.setattr(rocksdb, "_options", without)
    engine = RocksEngine(tmp_path / "db")
    feed(engine, *upload(DATA), *commit(10, with_blob(1)))
    engine.flush()
    engine.close()
    assert not names(tmp_path / "db")
    monkeypatch.setattr(rocksdb, "_options", with_files)
    engine = RocksEngine(tmp_path / "db")
    feed(engine, *upload(DATA[::-1], OTHER), *commit(20, with_blob(2, DATA[::-1], upload_id=OTHER)))
    engine.flush()
    assert names(tmp_path / "db")
    engine.close()
    engine = RocksEngine(tmp_path / "db")
    assert engine.blobs.load_blob(p64(1), p64(10), 0, 1 << 20)[0] == DATA
    assert engine.blobs.load_blob(p64(2), p64(20), 0, 1 << 20)[0] == DATA[::-1]
    engine.close()


def test_space_of_deleted_blobs_is_reclaimed(tmp_path: Path) -> None:
    engine = RocksEngine(tmp_path / "db")
    for number in range(8):
        upload_id = b"%016d" % number
        feed(engine, *upload(os.urandom(16 * BLOB_CHUNK_BYTES), upload_id, stamp=number))
        engine.flush()
    full = engine.approximate_size()[0]
    assert full > 32 << 20
    feed(engine, expire(6))
    engine.flush()
    # Force the compaction that RocksDB would run eventually.
    engine.state.store._db.compact_range(None, None)  # type: ignore[attr-defined]
    assert engine.approximate_size()[0] < full // 2
    engine.close()


def test_range_deletion_works_in_every_store(tmp_path: Path) -> None:
    for store in (MemoryStore(), rocksdb.RocksStore(tmp_path / "db")):
        keys = [bytes([a, b]) for a in range(4) for b in range(3)]
        store.write([(family, key, b"value") for family in ("data", "uploads", "blobs") for key in keys])
        store.flush()
        store.write([("uploads", b"\1", DeleteRange(b"\2")), ("uploads", b"\1\1", b"again")])
        expected = [key for key in keys if key[0] != 1 or key == b"\1\1"]
        assert [key for key, _ in store.scan("uploads", b"")] == expected
        assert [key for key, _ in store.scan("blobs", b"")] == [key for key, _ in store.scan("data", b"")] == keys
        assert store.get("uploads", b"\1\0") is None and store.get("uploads", b"\1\1") == b"again"
        store.close()


def test_the_size_of_unclaimed_uploads_is_the_same_after_a_restart() -> None:
    engine = MemoryEngine()
    feed(engine, *upload(b"abc"), *upload(b"defg", OTHER), chunk(4, b"h", OTHER))
    *fragments, _end = commit(10, with_blob(1, b"abc"), change(2))
    for commands, sizes in (([], [3, 5]), (fragments, [5]), ([b""] * 5, [3, 5]), ([expire(6)], [])):
        feed(engine, *commands)
        for _ in range(2):
            assert engine.blobs.upload_bytes == sum(sizes) + len(sizes) * UPLOAD_OVERHEAD_BYTES
            engine.blobs.reload()
    assert engine.state.shared.wasted_bytes >= 8


def test_removing_an_orphaned_fragment_does_not_release_a_later_claim() -> None:
    engine, changes = MemoryEngine(), []
    feed(engine, *upload(b"abc"), *commit(10, with_blob(1, b"abc"), change(2))[:-1])
    ((key, sealed),) = engine.state.store.scan("records", p64(1))
    header = read_record_header(key, sealed)
    for earlier in ({"first_fragment": 1}, {"blob": header.blob._replace(number=9)}):
        engine.blobs.release_claim(header._replace(**earlier), changes)
    assert not changes
    engine.blobs.release_claim(header, changes)
    assert changes
