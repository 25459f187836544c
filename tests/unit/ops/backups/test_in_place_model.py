"""A seeded model test of in-place restores, on three real nodes with two databases.

The oracle is a dictionary of every object's record and blob after each commit. It is built from what the test
wrote, and never from what a backup or a node reports. Other commits, packs and lost holds interfere at every stage
of a restore.
"""

from __future__ import annotations

import random
from contextlib import ExitStack, closing, nullcontext
from io import BytesIO
from pathlib import Path
from pickle import Pickler
from typing import NamedTuple

import pytest
from raftstorage.client import ClientStorage
from raftstorage.client.backup.archive import Archive
from raftstorage.client.backup.locations import open_store
from raftstorage.client.cluster.catalog import Catalog
from raftstorage.client.objects.history.entries import undo_id
from raftstorage.ops.backups import in_place, in_place_plan
from raftstorage.ops.backups.backup_set import RestorePoint
from raftstorage.ops.connect.clusters import open_cluster
from raftstorage.proto import MAX_PART_BYTES
from raftstorage.proto.tids import Z64
from ZODB.Connection import TransactionMetaData
from ZODB.POSException import POSKeyError

from tests.support.in_process import Nodes
from tests.support.ledger import run

pytestmark = pytest.mark.integration

STEPS = 30


class Value(NamedTuple):
    text: str = ""
    children: tuple[bytes, ...] = ()
    blob: bytes | None = None

    @property
    def record(self):
        if self.blob is not None:
            return b"\x80\x03cZODB.blob\nBlob\nq\x00.\x80\x03N."
        file = BytesIO()
        pickler = Pickler(file, 3)
        pickler.persistent_id = lambda each: each if isinstance(each, bytes) else None
        pickler.dump([self.text, *self.children])
        return b"\x80\x03cnot_installed\nThing\n." + file.getvalue()


def reachable(objects):
    found, unvisited = {}, [Z64]
    while unvisited:
        if (oid := unvisited.pop()) not in found:
            found[oid] = objects[oid]
            unvisited += objects[oid].children
    return found


class ModelDatabase:
    """A database with an application that stays connected. `objects` is what the database must contain."""

    def __init__(self, location, directory, stack):
        self.location, self._backup = location, str(directory / "backup")
        self._name = location.rpartition("/")[2]
        self.storage = stack.enter_context(closing(ClientStorage(location, blob_dir=str(directory / "blobs"))))
        self.operator = stack.enter_context(open_cluster(location, "restore", 60, read_only=False))
        self.objects, self.states = {}, {}
        self.commit({Z64: Value()})

    def commit(self, changes):
        storage, meta = self.storage, TransactionMetaData()
        storage.catch_up()
        storage.tpc_begin(meta)
        for oid, value in changes.items():
            serial = storage.getTid(oid) if oid in self.objects else Z64
            if value is None:
                storage.deleteObject(oid, serial, meta)
            elif value.blob is None:
                storage.store(oid, serial, value.record, "", meta)
            else:
                path = Path(storage.temporaryDirectory(), oid.hex())
                path.write_bytes(value.blob)
                storage.storeBlob(oid, serial, value.record, str(path), "", meta)
        storage.tpc_vote(meta)
        self.record(storage.tpc_finish(meta), self.objects | changes)

    def record(self, tid, objects):
        self.objects = self.states[tid] = {oid: value for oid, value in objects.items() if value is not None}

    def write(self, rng):
        live, changes = reachable(self.objects), {}
        for oid in rng.sample(sorted(live), min(len(live), rng.randint(1, 3))):
            value = live[oid]
            if value.blob is not None:
                changes[oid] = Value(blob=rng.randbytes(rng.choice([0, 9, 9, MAX_PART_BYTES + 1])))
                continue
            children = [each for each in value.children if rng.random() < 0.8]
            for _ in range(rng.randint(0, 2)):
                children.append(self.storage.new_oid())
                changes[children[-1]] = Value(blob=rng.randbytes(5)) if rng.random() < 0.3 else Value("new")
            changes[oid] = Value(
                rng.choice("ab") * (MAX_PART_BYTES if rng.random() < 0.05 else 1), tuple(children)
            )
        referenced = {Z64}.union(*(each.children for each in self.objects.values()))
        if (garbage := sorted(self.objects.keys() - referenced)) and rng.random() < 0.3:
            changes[rng.choice(garbage)] = None
        self.commit(changes)

    def back_up(self):
        run("backup", self._backup, "--cluster", self.location)
        return Archive(open_store(self._backup))

    def pack(self, rng):
        self.back_up()
        collects = rng.random() < 0.8
        run("pack", "--days=0", self.location, f"--collect-in={self._name}" if collects else "--no-collect")
        if collects:
            self.objects = reachable(self.objects)

    def undo(self, tid, objects):
        meta = TransactionMetaData()
        self.storage.tpc_begin(meta)
        self.storage.undo(undo_id(tid), meta)
        self.storage.tpc_vote(meta)
        self.record(self.storage.tpc_finish(meta), objects)

    def check(self):
        """Compare every object that ever existed: in the cluster, and in the application's caches."""
        self.storage.catch_up()
        with closing(ClientStorage(self.location, read_only=True)) as uncached:
            for oid in set().union(*self.states.values()) - self.objects.keys():
                with pytest.raises(POSKeyError):
                    uncached.load(oid)
            for oid, value in self.objects.items():
                data, serial = self.storage.load(oid)
                assert data == uncached.load(oid)[0] == value.record
                assert value.blob is None or Path(self.storage.loadBlob(oid, serial)).read_bytes() == value.blob


def restore(databases, rng):
    points = {each: rng.choice(sorted(each.states)) for each in databases}
    pairs = [(RestorePoint("", each.back_up(), point), each.operator) for each, point in points.items()]
    budget = [in_place.MAX_ATTEMPTS - 2]

    def after_interference(function):
        def call(*args, **kwargs):
            if budget[0] and rng.random() < 0.4:
                budget[0] -= 1
                victim = rng.choice(databases)
                rng.choice([victim.write, victim.write, victim.pack])(rng)
            return function(*args, **kwargs)

        return call

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(in_place_plan.RestorePlan, "compare", after_interference(in_place_plan.RestorePlan.compare))
        if rng.random() < 0.5:  # as after a leader change, the hold has no effect
            patch.setattr(in_place, "_hold_writers", lambda targets: nullcontext())
            patch.setattr(in_place, "_commit", after_interference(in_place._commit))
        else:
            patch.setattr(in_place, "_hold_writers", after_interference(in_place._hold_writers))
        tid = in_place.restore_in_place(pairs, after_interference(lambda plans: True)).tid
    for database, point in points.items():
        before, expected = database.objects, database.objects | database.states[point]
        if tid is None:
            assert before == expected
            continue
        database.record(tid, expected)
        database.check()
        assert database.storage.lastTransaction() == tid
        if before != expected and rng.random() < 0.3:
            database.undo(tid, before)
            database.check()


@pytest.mark.parametrize("number", [0, *(pytest.param(each, marks=pytest.mark.thorough) for each in range(1, 40))])
def test_a_restore_gives_exactly_the_old_state_whatever_interferes(number, seed, tmp_path):
    rng = random.Random(seed + number)
    with ExitStack() as stack:
        nodes = stack.enter_context(closing(Nodes(tmp_path, election_ticks=50)))
        nodes.wait_for_features()
        Catalog(nodes.addresses).create(["shop"])
        databases = [ModelDatabase(f"{nodes.addresses}/{name}", tmp_path / name, stack) for name in ("1", "shop")]
        for step in range(1, STEPS + 1):
            database = rng.choice(databases)
            if step % 5 == 0:
                restore(rng.choice([[database], databases]), rng)
            else:
                (database.pack if rng.random() < 0.15 else database.write)(rng)
