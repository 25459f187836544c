"""Which finding a check reports for each kind of damage."""

import asyncio
import itertools
import mmap
import os
import pickle
import shutil
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import google_crc32c
import pytest
from raftstorage.node.datadir.identity import NodeDirectory, NodeIdentity
from raftstorage.node.engine.databases import Databases
from raftstorage.node.engine.schema import FileExtent, seal
from raftstorage.node.engine.store.errors import translate_error
from raftstorage.node.engine.store.rocksdb import RocksStore
from raftstorage.node.integrity.check_process import check_files
from raftstorage.node.integrity.checks import CheckRequest, Damage, check_databases
from raftstorage.node.integrity.shared_counter import share_counter
from raftstorage.node.raft.types import Entry, EntryKind

from tests.support.engine_commands import change, feed, in_fragments
from tests.support.engines import MemoryEngine
from tests.support.memory_store import MemoryStore
from tests.support.polling import wait_for

FILE = bytes(16)


def apply_first_entry(store):
    Databases(store).apply([Entry(index=1, term=1, kind=EntryKind.NOOP, data=b"")])
    return store


def check_store(store, index=1, is_thorough=False):
    damage = Damage()
    list(check_databases(CheckRequest(None, index, None, is_thorough), lambda: Databases(store), damage))
    return damage


@pytest.mark.parametrize("family", ["data", "blobs", "kept"])
def test_a_value_that_does_not_match_its_own_checksum_is_found(family):
    (store := apply_first_entry(MemoryStore())).write([(family, bytes(16), seal(b"value")[:-1] + b"?")])
    damage = check_store(store)
    assert "checksum" in damage.data and not damage.tables


@pytest.mark.parametrize("is_thorough", [False, True])
@pytest.mark.parametrize("is_missing", [False, True])
def test_only_a_thorough_check_finds_a_missing_record(is_thorough, is_missing):
    feed(engine := MemoryEngine(), *in_fragments(bytes(16), 10, change(1, 2)))
    store = engine.state.shared.store
    if is_missing:
        store.write([("records", next(iter(store.scan("records", b"")))[0], None)])
    assert bool(check_store(store, engine.applied_index, is_thorough).finding) == (is_thorough and is_missing)


def test_a_database_that_opens_at_an_earlier_entry_is_corrupt():
    assert "opens at entry 1 instead of 2" in check_store(apply_first_entry(MemoryStore()), 2).tables


@pytest.mark.parametrize(
    ("error", "is_in_table"),
    [
        ("Corruption: Blob CRC mismatch", False),
        ("Corruption: bad block contents", True),
        ("IO error: While pread: /srv/blobs/db/000009.sst: Input/output error", True),
    ],
)
def test_an_unreadable_chunk_is_in_a_table_unless_rocksdb_names_a_blob_file(error, is_in_table):
    def scan(family, start, *bounds, **limits):
        if family == "blobs" and start <= bytes(16):
            raise translate_error("read", Exception(error))
        return iter(())

    (store := apply_first_entry(MemoryStore())).scan = scan
    damage = check_store(store)
    assert error in (damage.tables if is_in_table else damage.data)
    assert bool(damage.tables) == is_in_table


def test_an_unrecognized_read_error_counts_as_damage_to_the_tables():
    def scan(family, *bounds, **limits):
        if family == "blobs":
            raise translate_error("read", Exception("Not implemented: unknown compression of a blob"))
        return iter(())

    (store := apply_first_entry(MemoryStore())).scan = scan
    assert "unknown compression" in check_store(store).tables


@pytest.fixture
def database(tmp_path):
    """A closed database with one chunk in the middle of a linked file."""
    store = apply_first_entry(RocksStore(tmp_path / "db"))
    store.write([("kept", bytes(16), FileExtent(FILE, 1, 5, google_crc32c.value(b"chunk")).sealed())])
    store.flush()
    store.close()
    (tmp_path / f"db/{FILE.hex()}.kept").write_bytes(b"-chunk-")
    return tmp_path / "db"


def make_request(database, is_own):
    copy = database.with_name("copy") if is_own else database
    if is_own:
        shutil.copytree(database, copy, ignore=shutil.ignore_patterns("*.kept"))
    return CheckRequest(copy, 1, database.with_name("scratch"), original=database if is_own else None)


@pytest.mark.parametrize("is_own", [False, True], ids=["snapshot", "own database"])
@pytest.mark.parametrize("content", [b"?chunk?", b"-chank-"])
def test_only_the_used_part_of_a_blob_file_counts_and_no_blob_file_is_copied(database, is_own, content):
    next(database.glob("*.kept")).write_bytes(content)
    damage = check_files(request := make_request(database, is_own))
    assert (damage.tables, bool(damage.data)) == ("", b"chunk" not in content)
    assert not list(request.scratch.glob("*.kept"))


@pytest.mark.parametrize(
    "harm", [Path.unlink, lambda path: path.write_text("MANIFEST-0\n")], ids=["lost", "wrong"]
)
def test_the_pointer_to_the_manifest_is_checked_in_the_active_database(database, harm):
    request = make_request(database, is_own=True)
    harm(database / "CURRENT")
    assert "CURRENT" in check_files(request).data


@pytest.mark.parametrize("node_id", [1, 2])
def test_the_stored_identity_must_be_that_of_the_running_node(database, node_id):
    with closing(NodeDirectory.open(database.with_name("node"))) as directory:
        stored = directory.claim(NodeIdentity("c" * 32, 1, {1: "a:1", 2: "b:1"}))
    request = make_request(database.rename(directory.path / "db"), is_own=True)
    damage = check_files(replace(request, identity=replace(stored, node_id=node_id)))
    assert bool(damage.metadata) == (node_id != 1)


def test_a_check_needs_neither_direct_reads_nor_fadvise(database, monkeypatch):
    for name in ("O_DIRECT", "posix_fadvise"):
        monkeypatch.delattr(os, name, raising=False)
    monkeypatch.setattr("raftstorage.node.integrity.check_process.RocksStore", opened := Mock(wraps=RocksStore))
    assert not check_files(make_request(database, is_own=True)).is_in_database
    assert not opened.call_args.kwargs["has_direct_reads"]


@pytest.mark.parametrize("is_own", [False, True], ids=["snapshot", "own database"])
def test_a_finding_names_a_table_that_outlasts_the_check(database, is_own):
    request = make_request(database, is_own)
    next(request.directory.glob("*.sst")).write_bytes(b"truncated")
    assert f"{database}/" in check_files(request).tables


@pytest.mark.skipif(not hasattr(os, "posix_fadvise"), reason="needs Linux")
def test_the_own_files_are_evicted_from_the_page_cache_in_whole_pages(database, monkeypatch):
    """Linux keeps a page that the range covers only in part. A length of 0 means the whole file."""
    monkeypatch.setattr("os.posix_fadvise", advise := Mock())
    check_files(make_request(database, is_own=True))
    chunk, *small_files = (each.args[1:3] for each in advise.mock_calls if each.args[3] == os.POSIX_FADV_DONTNEED)
    assert chunk[0] == 0 and chunk[1] >= mmap.PAGESIZE and set(small_files) == {(0, 0)}


@pytest.mark.parametrize("is_busy", [False, True])
def test_a_check_of_the_node_pauses_only_while_the_node_is_busy(database, monkeypatch, is_busy):
    pauses, count = [], itertools.count(step=1000 * is_busy).__next__
    monkeypatch.setattr("raftstorage.node.integrity.check_process.SLICE_SECONDS", 0)
    monkeypatch.setattr("time.sleep", pauses.append)
    check_files(replace(make_request(database, is_own=True), count_requests=count))
    assert any(each > 0.0002 for each in pauses) == is_busy


def test_a_copy_of_a_shared_counter_follows_the_nodes_count():
    async def follow():
        with share_counter(itertools.count(7).__next__) as counter:
            copy = pickle.loads(pickle.dumps(counter))
            assert copy() == 7
            await asyncio.to_thread(wait_for, lambda: copy() > 8, "two updates")

    asyncio.run(follow())
