"""Scans and packs lose and repeat nothing, wherever they pause. The oracles are plain sets of keys."""

from __future__ import annotations

import random
from bisect import bisect_right
from contextlib import closing

import pytest
from raftstorage.node.engine.databases import Databases
from raftstorage.node.engine.store import bounded_scan
from raftstorage.node.engine.store.bounded_scan import BoundedScan
from raftstorage.node.engine.store.rocksdb import RocksStore
from raftstorage.node.engine.store.slots import SlotStore
from raftstorage.node.service.reads.handlers import current_records
from raftstorage.proto import storage_pb2 as pb

from tests.support.engine_commands import finish, p64
from tests.support.engine_writer import EngineWriter

pytestmark = pytest.mark.parametrize(
    "seed", [*range(4), *(pytest.param(seed, marks=pytest.mark.thorough) for seed in range(4, 40))]
)


@pytest.fixture
def store(tmp_path, monkeypatch):
    monkeypatch.setattr(bounded_scan, "MAX_SKIPPED_PER_ITEM", 2)
    monkeypatch.setattr(bounded_scan, "MAX_SKIPPED_PER_PROBE", 6)
    with closing(RocksStore(tmp_path / "db")) as opened:
        yield opened


def scan_in_steps(space, family, iterate, start, *end):
    keys = []
    while True:
        scan = BoundedScan(space, family)
        keys += [key for key, _ in iterate(scan, start, *end)]
        if not scan.paused_at:
            return keys
        assert scan.paused_at != start
        start = scan.paused_at


@pytest.mark.parametrize(("family", "size"), [("transactions", 8), ("records", 14), ("offloaded", 25)])
def test_the_steps_of_a_scan_yield_exactly_the_live_keys(store, seed, family, size):
    chance, top = random.Random(seed), (1 << 8 * size) - 1
    padding = bytes(2 * (family == "records"))
    for space in (store, SlotStore(store, 256), SlotStore(store, 254), SlotStore(store, 255)):
        live, written = set(), []
        for first in (0, top - 20, *(chance.randrange(top) for _ in range(4))):
            stride, survival = 1 << chance.choice((0, 3, 40)), chance.choice((0, 0.1, 0.5))
            keys = [padding + min(top, first + at * stride).to_bytes(size) for at in range(40)]
            space.write([(family, key, b"") for key in keys])
            if chance.random() < 0.1:
                store.flush()
            live.update(key for key in keys if chance.random() < survival)
            space.write([(family, key, None) for key in keys if key not in live])
            written += keys
        ordered, (low, high) = sorted(live), sorted(chance.sample(written, 2))
        assert scan_in_steps(space, family, BoundedScan.forward, b"") == ordered
        assert scan_in_steps(space, family, BoundedScan.forward, low, high) == [
            key for key in ordered if low <= key < high
        ]
        assert [key for key, _ in space.scan_back(family, high, low)] == [
            key for key in ordered[::-1] if low <= key <= high
        ]
        for start in (high, b"\xff" * 8) if family == "transactions" else ():
            assert scan_in_steps(space, family, BoundedScan.backward, start) == [
                key for key in ordered[::-1] if key <= start
            ]


def test_packs_among_deleted_keys_leave_exactly_the_current_records(store, seed):
    chance, writer = random.Random(seed), EngineWriter(Databases(store))
    engine, oids, current = writer.engine, writer.allocate(30), {}
    for _ in range(4):
        for _ in range(30):
            changed = [p64(oid) for oid in chance.sample(oids, 5)]
            tid = writer.commit(pb.NewRecord(oid=oid, data=b"data") for oid in changed)
            current |= dict.fromkeys(changed, tid)
            # Mock the tombstones that aborted transactions leave between the revisions of an object.
            store.write([("records", p64(oid) + tid, None) for oid in oids if p64(oid) not in changed])
        garbage = sorted(chance.sample(oids, 10))
        writer.begin_pack(garbage)
        current = {oid: current[oid] for oid in sorted(current) if int.from_bytes(oid) not in garbage}
        unchanged, start = [], p64(0)
        while start:
            page, start = engine.scanner.scan_unchanged(start, chance.randint(1, 9))
            unchanged += page
        assert unchanged == list_current_oids(engine, chance) == list(current)
        while engine.packs.pack_step(chance.randint(1, 30)):
            pass
        assert [key for key, _ in store.scan("records", b"")] == [oid + tid for oid, tid in current.items()]
        assert {key for key, _ in store.scan("transactions", b"")} == {*current.values(), engine.last_tid}
        assert list_current_oids(engine, chance) == list(current)


def list_current_oids(engine, chance):
    listed, start = [], p64(0)
    while start:
        request = pb.CurrentRecords(start=start, max_bytes=chance.choice((1, 200, 5000)))
        page = finish(current_records(engine, request)).current
        listed, start = listed + [each.oid for each in page.records], page.next
        assert len(start) in (0, 8)
    return listed


def test_seeks_find_the_floor_whichever_tables_hold_an_object(store, seed):
    """Conflict checks seek through the Bloom filters, so their results must not depend on a replica's tables."""
    chance, live = random.Random(seed), set()
    for _ in range(4):
        added = {p64(chance.randrange(3000)) + p64(chance.randrange(9)) for _ in range(4000)}
        deleted = chance.sample(sorted(live), len(live) // 2)
        store.write([("records", key, key) for key in added] + [("records", key, None) for key in deleted])
        ordered = [b"", *sorted(live := (live | added).difference(deleted))]
        if chance.random() < 0.8:
            store.flush()
        keys = [p64(oid) + p64(chance.randrange(9)) for oid in range(0, 3000, chance.choice((1, 3, 11)))]
        floors = [ordered[bisect_right(ordered, key) - 1] for key in keys]
        expected = [floor if floor[:8] == key[:8] else None for key, floor in zip(keys, floors, strict=True)]
        assert store.floor_keys("records", keys) == expected
        assert store.floor_items("records", keys) == [key and (key, key) for key in expected]
