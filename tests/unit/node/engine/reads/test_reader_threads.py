"""Tests that other threads can load objects and check serials while log entries are applied."""

from __future__ import annotations

import itertools
import random
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import pytest
from raftstorage.node.engine.types import PackedError
from raftstorage.proto import storage_pb2 as pb

from tests.support.engine_commands import allocate, change, feed, in_fragments, p64, run
from tests.support.engines import RocksEngine, StoreEngine

OIDS = range(1, 9)


class Writer:
    """Applies random commits, fragment sequences, aborts, deletions and packs.

    `published_tid` is the latest tid published to the reader threads. `revisions` has the tids of each object,
    with deletions negated.
    """

    def __init__(self, engine: StoreEngine, rng: random.Random) -> None:
        self.published_tid = 0
        self.revisions: dict[int, list[int]] = {oid: [] for oid in OIDS}
        self._engine = engine
        self._rng = rng
        self._identities = (number.to_bytes(16, "big") for number in itertools.count(1))
        feed(engine, allocate(100))

    def step(self) -> None:
        tid, rng = self.published_tid + 10, self._rng
        kind = rng.choice(["whole"] * 12 + ["fragments", "dropped", "deletion", "pack"])
        if kind == "pack":
            command = pb.PackCommand(pack_id=next(self._identities), tid=p64(self.published_tid))
            feed(self._engine, pb.Command(pack=command).SerializeToString())
        while self._engine.packs.has_pending_removal and rng.random() < 0.7:
            self._engine.packs.pack_step(3)
        oids = sorted(rng.sample(OIDS, 2))
        parts = [self._change(oid, tid, gone=kind == "deletion") for oid in oids]
        if kind == "dropped":
            parts[1].checks.add(oid=p64(oids[0] % 8 + 20), serial=p64(1))  # No revision has this serial.
        if kind in ("fragments", "dropped"):
            outcome = feed(self._engine, *in_fragments(next(self._identities), tid, *parts))[-1]
        else:
            parts[0].MergeFrom(parts[1])
            outcome = feed(self._engine, *run(next(self._identities), p64(tid), [], parts[0].SerializeToString()))[
                -1
            ]
        assert (outcome.tid is None) == (kind == "dropped"), outcome
        if kind != "dropped":
            for oid in oids:
                self.revisions[oid].append(-tid if kind == "deletion" else tid)
            self.published_tid = tid

    def _change(self, oid: int, tid: int, gone: bool) -> pb.Transaction:
        made = change(oid)
        (record,) = made.records
        record.base_serial = self._engine.reader.current_serial(p64(oid)) or b""
        record.data, record.no_data = b"" if gone else data(oid, tid), gone
        return made

    def expected(self, oid: int, before: int) -> int:
        """Return the latest tid below `before`. It is negative for a deletion, and 0 if there is no revision."""
        return max((tid for tid in self.revisions[oid] if abs(tid) < before), key=abs, default=0)


def data(oid: int, tid: int) -> bytes:
    return b"%d at %d " % (oid, tid) * (1 + tid % 7)


def test_thread_safe_reads_match_regular_reads(engine: StoreEngine, rng: random.Random) -> None:
    writer = Writer(engine, rng)
    loaded = fitting = 0
    for _ in range(300):
        writer.step()
        oid, tid = p64(rng.choice(OIDS)), p64(max(1, writer.published_tid + 1 - rng.choice((0, 10, 55, 500))))
        found = engine.reader.try_load(oid, tid)
        if found is not None:
            loaded += 1
            assert found == engine.reader.load_before(oid, tid)
        alone = {each: engine.reader.try_load(each, tid) for each in map(p64, OIDS)}
        together = engine.reader.try_load_many(alone, tid)
        for each in [each for each, (_, serial, _) in together.items() if not serial]:
            del together[each]
            with suppress(KeyError, PackedError):
                assert engine.reader.load_before(each, tid) is None
        assert together == {each: (*one[:2], one.next_serial or b"") for each, one in alone.items() if one}
        transaction = change(*rng.sample(OIDS, 2), checks=(rng.choice(OIDS),))
        for each in transaction.records:
            each.base_serial = engine.reader.current_serial(each.oid) or b""
        for check in transaction.checks:
            check.serial = (engine.reader.current_serial(check.oid) or b"") if rng.random() < 0.7 else p64(5)
        serials = {each.oid: each.base_serial for each in transaction.records}
        if engine.commits.has_serials(serials | {check.oid: check.serial for check in transaction.checks}):
            fitting += 1
            assert engine.commits.find_conflicts(transaction) == []
    assert loaded > 100
    assert fitting > 50


@pytest.mark.parametrize("is_fragmented", [False, True])
@pytest.mark.parametrize("is_restarted", [False, True])
def test_the_highest_oid_is_not_taken_for_unused(tmp_path: Path, is_fragmented: bool, is_restarted: bool) -> None:
    engine, identity = RocksEngine(tmp_path / "db"), bytes(16)
    whole = run(identity, p64(10), [], change(1, 7).SerializeToString())
    feed(engine, allocate(100), *(in_fragments(identity, 10, change(7), change(1)) if is_fragmented else whole))
    if is_restarted:
        engine.flush()
        engine.close()
        engine = RocksEngine(tmp_path / "db")
    assert engine.reader.serials_at([p64(7), p64(8)], p64(10)) == {p64(7): p64(10), p64(8): None}
    assert not engine.commits.has_serials({p64(7): b""})
    engine.close()


@pytest.mark.parametrize("steps", [600, pytest.param(1500, marks=pytest.mark.thorough)])
def test_threads_read_consistent_snapshots_during_commits_and_packs(
    steps: int, tmp_path: Path, rng: random.Random
) -> None:
    engine = RocksEngine(tmp_path / "db")
    writer = Writer(engine, rng)
    over = threading.Event()

    def read(seed: int) -> int:
        own, found = random.Random(seed), 0
        while not over.is_set():
            oid = own.choice(OIDS)
            before = max(1, writer.published_tid + 1 - own.choice((0, 0, 10, 55)))
            expected = writer.expected(oid, before)
            revision = engine.reader.try_load(p64(oid), p64(before))
            if revision is not None:
                found += 1
                assert (revision.serial, revision.data) == (p64(expected), data(oid, expected))
                assert revision.next_serial is None or revision.next_serial >= p64(before)
            for record in engine.reader.try_load_many([p64(oid)], p64(before)).values():
                assert not record[1] or record[:2] == (data(oid, expected), p64(expected))
                assert not record[2] or record[2] >= p64(before)
        return found

    with ThreadPoolExecutor(3) as pool:
        readers = [pool.submit(read, rng.getrandbits(32)) for _ in range(3)]
        try:
            for _ in range(steps):
                writer.step()
                if any(reader.done() for reader in readers):
                    break
        finally:
            over.set()
        assert sum(reader.result() for reader in readers) > 100
    engine.close()


@pytest.mark.parametrize("oid", [b"", b"seven..", b"nine....."])
def test_oids_of_the_wrong_length_find_nothing(engine: StoreEngine, oid: bytes) -> None:
    Writer(engine, random.Random(1)).step()
    assert engine.reader.try_load(oid, p64(100)) is None
    assert engine.reader.try_load_many([oid], p64(100)) == {}
