"""Tests of lookups that skip tables using Bloom filters. A wrong filter silently returns an old revision.

RocksDB has had such bugs when a backward seek hits the end of a filter partition (its pull requests 5907, 8137 and
12872). These tests therefore use tiny partitions and tables, and look up every object at every tid.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import rocksdict
from raftstorage.node.engine.store import rocksdb, rocksdb_cursor
from raftstorage.node.engine.store.kv import Change
from raftstorage.node.engine.store.rocksdb import RocksStore

from tests.support.engine_commands import p64
from tests.support.memory_store import MemoryStore

OBJECTS, TIDS = 600, 12
Open = Callable[[bool], RocksStore]


class _Options:
    """Wraps RocksDB's options and ignores the setters in `left_out`. `made` is the real options object."""

    def __init__(self, made: Any, *left_out: str) -> None:
        self.made, self._left_out = made, left_out

    def __getattr__(self, name: str) -> Any:
        return (lambda *_: None) if name in self._left_out else getattr(self.made, name)


@pytest.fixture
def opened(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Open:
    """Provide a function that opens the store with prefix filters, or without them like older releases."""
    usual, real_options, real_tables = rocksdb._options, rocksdict.Options, rocksdict.BlockBasedOptions

    def tiny_tables() -> rocksdict.BlockBasedOptions:
        tables = real_tables()
        tables.set_block_size(128)
        tables.set_metadata_block_size(64)
        return tables

    def open_store(prefixes: bool) -> RocksStore:
        def options(*sizes: int) -> Any:
            left_out = () if prefixes else ("set_prefix_extractor",)
            with monkeypatch.context() as patch:
                patch.setattr(rocksdict, "BlockBasedOptions", tiny_tables)
                patch.setattr(rocksdict, "Options", lambda **how: _Options(real_options(**how), *left_out))
                made: Any = usual(*sizes)
            made.set_target_file_size_base(1024)
            made.set_disable_auto_compactions(True)
            return made.made

        monkeypatch.setattr(rocksdb, "_options", options)
        return RocksStore(tmp_path / "db", is_server=False)

    return open_store


def changes(chance: random.Random, tid: int) -> list[Change]:
    """Return changes that write revisions, for a few objects in every transaction, and delete some as a pack
    does.
    """
    written = {*chance.sample(range(OBJECTS), chance.choice((3, 60, 300))), 7, 8, 256}
    removed = {(chance.randrange(OBJECTS), chance.randrange(tid)) for _ in range(300)}
    return [
        *(("records", p64(oid) + p64(tid), chance.randbytes(chance.randrange(80))) for oid in written),
        *(("records", p64(oid) + p64(old), None) for oid, old in removed),
        ("transactions", p64(tid), b"head"),
        ("meta", b"state", p64(tid)),
    ]


def assert_alike(store: RocksStore, model: MemoryStore, chance: random.Random) -> None:
    oids = range(OBJECTS + 2)
    for tid in range(TIDS + 2):
        for order in (oids, chance.sample(oids, len(oids))):  # Exercise both stepping and seeking.
            for key in (p64(oid) + p64(tid) for oid in order):
                assert store.find_neighbors("records", key) == model.find_neighbors("records", key), key.hex()
    keys = [p64(oid) + p64(chance.randrange(TIDS)) for oid in oids]
    assert store.floor_keys("records", keys) == model.floor_keys("records", keys)
    assert store.floor_items("records", keys) == model.floor_items("records", keys)
    assert list(store.get_many("records", keys)) == model.get_many("records", keys)
    for key in keys[::50]:
        assert list(store.scan("records", key)) == list(model.scan("records", key))
        assert list(store.scan_back("records", key)) == list(model.scan_back("records", key))


@pytest.mark.parametrize("seed", [0, 1, *(pytest.param(seed, marks=pytest.mark.thorough) for seed in (2, 3))])
def test_old_and_new_releases_read_tables_with_and_without_prefixes_alike(opened: Open, seed: int) -> None:
    chance, model = random.Random(seed), MemoryStore()
    for tid in range(1, TIDS + 1):
        prefixes = seed == 0 or tid == TIDS or chance.random() < 0.7
        store = opened(prefixes)
        made = changes(chance, tid)
        store.write(made)
        model.write(made)
        if tid == TIDS // 2:
            store._db.compact_range(None, None)
        elif tid == TIDS:  # The latest revision is in the memtable.
            levels = [table["level"] for table in store._db.live_files()]
            assert levels.count(0) > 1 < levels.count(max(levels)) < len(levels)
            assert_alike(store, model, chance)
        store.close()
    store = opened(True)
    assert_alike(store, model, chance)
    store.close()

    earlier = opened(False)._db  # Read as an older release does, with plain iterators and whole-key lookups.
    pairs = earlier.iter()
    for key, value in model.scan("records", b""):
        assert earlier.get(b"\1" + key) == value
    for key in (p64(oid) + p64(TIDS) for oid in range(OBJECTS)):
        pairs.seek_for_prev(b"\1" + key)
        assert (pairs.key()[1:] if pairs.valid() else None) == next(model.scan_back("records", key), [None])[0]
    del pairs
    earlier.close()


def test_lookup_skips_tables_without_the_object(opened: Open) -> None:
    store = opened(True)
    for table in range(4):
        store.write([("records", p64(oid) + p64(1), bytes(200)) for oid in range(table, OBJECTS, 4)])
        store.flush()

    def cached_by(find: Callable[[str, bytes], Any], oids: range) -> int:
        before = int(store._db.property_int_value("rocksdb.block-cache-usage") or 0)
        for oid in oids:
            assert next(iter(find("records", p64(oid) + p64(1)))) == (p64(oid) + p64(1), bytes(200))
        return int(store._db.property_int_value("rocksdb.block-cache-usage") or 0) - before

    assert (
        0
        < 3 * cached_by(store.find_neighbors, range(20, 300, 20))
        < cached_by(store.scan_back, range(320, 600, 20))
    )
    store.close()


def test_a_long_scan_does_not_fill_the_cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rocksdb_cursor, "MAX_CACHED_SCAN_OBJECTS", 100)
    store = RocksStore(tmp_path / "db")
    store.write([("records", p64(oid) + p64(1), bytes(500)) for oid in range(2000)])
    store.flush()

    def cached_by(oids: range) -> int:
        before = int(store._db.property_int_value("rocksdb.block-cache-usage") or 0)
        for oid in oids:
            assert store.find_neighbors("records", p64(oid) + p64(1))[0] == (p64(oid) + p64(1), bytes(500))
        return int(store._db.property_int_value("rocksdb.block-cache-usage") or 0) - before

    assert cached_by(range(2000)) < 200 * 500
    cached_by(range(30, 0, -1))  # other reads end the scan
    assert cached_by(range(1000, 1080)) > 50 * 500
    store.close()
