"""Tests of `DatabaseScan`. Its result is the same on every replica, despite concurrent commits and removals."""

from __future__ import annotations

import hashlib
import itertools
import random
import shutil
import tempfile
import zlib
from binascii import hexlify
from pathlib import Path
from unittest.mock import Mock

import pytest
from hypothesis import strategies as st
from hypothesis.stateful import invariant, precondition, rule
from raftstorage.node.engine.engine import TRANSACTION_ID_RETENTION
from raftstorage.node.engine.schema import MAX_INLINE_BYTES, seal
from raftstorage.node.engine.types import EngineError, OperationInterrupted, PackedError
from raftstorage.node.engine.verify import BYTES_PER_STEP, ITEMS_PER_STEP, MAX_REPORTED_PROBLEMS, DatabaseScan
from raftstorage.proto import storage_pb2 as pb

from tests.support.engine_commands import change, entry, feed, in_fragments, p64
from tests.support.engines import MemoryEngine, RocksEngine, StoreEngine
from tests.support.fuzzing import explore
from tests.support.memory_store import MemoryStore
from tests.unit.node.engine.blob_commands import DATA, upload, with_blob
from tests.unit.node.engine.machine import EngineMachine
from tests.unit.node.engine.random_commands import generate_commands
from tests.unit.node.pack.harness import record


def finish(verification: DatabaseScan) -> tuple[bytes, list[str]]:
    """Run a scan to completion, and return its digest and all problems."""
    while verification.step():
        pass
    return verification.digest, verification.problems


def verify(engine: StoreEngine, tid: bytes | None = None, references: bool = False) -> tuple[bytes, list[str]]:
    return finish(engine.start_verification(engine.last_tid if tid is None else tid, references))


# ---- against the model -----------------------------------------------------------------------------------------


class VerifyingMachine(EngineMachine):
    """Runs two engines that remove packed data independently, and interleaves scans with other actions."""

    def create_engines(self, retention: int) -> list[StoreEngine]:
        self.directory = Path(tempfile.mkdtemp())
        self.under_way: list[tuple[DatabaseScan, bytes]] = []
        return [MemoryEngine(retention), RocksEngine(self.directory / "db", retention)]

    def teardown(self) -> None:
        super().teardown()
        shutil.rmtree(self.directory)

    @invariant()
    def all_see_the_same(self) -> None:
        found = {(digest, *problems) for digest, problems in map(verify, getattr(self, "engines", []))}
        assert all(len(each) == 1 for each in found)
        assert len(found) <= 1

    @rule(at=st.integers(0, 9))
    def verify(self, at: int) -> None:
        tids = [self.model.last, *(each.tid for each in self.model.transactions)]
        tid = tids[at % len(tids)]
        if tid < (self.model.pack.tid or b""):
            for engine in self.engines:
                with pytest.raises(PackedError):
                    engine.start_verification(tid, False)
            return
        begun = [engine.start_verification(tid, False) for engine in self.engines]
        found = [verify(engine, tid) for engine in self.engines]
        assert found[0] == found[1]
        assert found[0][1] == []
        self.under_way += [(each, found[0][0]) for each in begun]

    @precondition(lambda self: getattr(self, "under_way", None))
    @rule(at=st.integers(0, 9), steps=st.integers(1, 5))
    def go_on(self, at: int, steps: int) -> None:
        verification, expected = self.under_way[at % len(self.under_way)]
        try:
            for _ in range(steps):
                if not verification.step():
                    assert (verification.digest, verification.problems) == (expected, [])
                    self.under_way.remove((verification, expected))
                    return
        except OperationInterrupted:
            assert verification.packed_tid != self.model.pack.tid or self.model.pack.collect
            self.under_way.remove((verification, expected))


def test_replicas_agree_regardless_of_removal_progress(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftstorage.node.engine.verify.ITEMS_PER_STEP", 2)
    explore(VerifyingMachine, 15, steps=30)


# ---- counters and problems -------------------------------------------------------------------------------------


def filled(engine: StoreEngine) -> StoreEngine:
    """Store a root that refers to an object with two revisions, a chunked record, a blob and a fragmented
    record.
    """
    root = pb.Transaction()
    root.records.add(oid=p64(0), data=record(1, 2, 3))
    for number in (1, 2):
        root.records.add(oid=p64(number), data=record())
    feed(engine, *in_fragments(b"%016d" % 10, 10, root))
    feed(engine, *upload(DATA))
    feed(engine, *in_fragments(b"%016d" % 20, 20, with_blob(3)))
    later = change(1, base=10, size=MAX_INLINE_BYTES + 1)
    feed(engine, *in_fragments(b"%016d" % 30, 30, later))
    feed(engine, *in_fragments(b"%016d" % 40, 40, change(4), change(5), change(6)))
    return engine


def test_everything_is_read_and_counted(engine: StoreEngine) -> None:
    filled(engine)
    verification = engine.start_verification(engine.last_tid, False)
    assert finish(verification)[1] == []
    assert (verification.records, verification.blobs) == (8, 1)
    assert verification.bytes_read > len(DATA) + MAX_INLINE_BYTES
    # A scan as of an earlier transaction sees less data and has a different digest.
    earlier = engine.start_verification(p64(20), False)
    assert finish(earlier)[1] == []
    assert earlier.records == 4
    assert earlier.digest != verification.digest


def test_a_step_is_bounded(engine: StoreEngine, monkeypatch: pytest.MonkeyPatch) -> None:
    filled(engine)
    for start in range(100, 400, 100):
        feed(engine, *in_fragments(b"%016d" % start, start, change(*range(start, start + 90))))
    reads = []
    get = type(engine.state.store).get
    monkeypatch.setattr(
        type(engine.state.store), "get", lambda self, family, key: (reads.append(key), get(self, family, key))[1]
    )
    verification = engine.start_verification(engine.last_tid, False)
    steps = 1
    while verification.step():
        assert len(reads) <= ITEMS_PER_STEP + BYTES_PER_STEP // (256 << 10) + 2
        reads.clear()
        steps += 1
    assert steps > 270 // ITEMS_PER_STEP


@pytest.mark.parametrize("family", ["records", "data", "transactions", "ids", "pages", "meta", "uploads", "blobs"])
def test_corruption_is_reported_with_its_location(family: str) -> None:
    store = MemoryStore()
    engine = filled(StoreEngine(store, TRANSACTION_ID_RETENTION))
    feed(engine, *upload(DATA, b"yet to be taken!"), *in_fragments(b"%016d" % 50, 50, change(7), change(8)))
    digest, problems = verify(engine)
    assert problems == []
    assert next(store.scan(family, b""), None), "the column family has nothing to corrupt"
    for key, value in list(store.scan(family, b"")):
        if family == "blobs" and len(key) == 8:
            continue
        broken = value[:-6] + bytes([value[-6] ^ 1]) + value[-5:]
        store.write([(family, key, broken)])
        found, problems = verify(engine)
        assert found == b""
        assert any("checksum" in problem for problem in problems), problems
        assert len(problems) == len(set(problems))
        store.write([(family, key, value)])
    assert verify(engine) == (digest, [])


def test_wrong_value_with_a_valid_checksum_changes_the_digest() -> None:
    one, other = (filled(StoreEngine(MemoryStore(), TRANSACTION_ID_RETENTION)) for _ in range(2))
    assert verify(one) == verify(other)
    key, value = next((k, v) for k, v in other.state.store.scan("records", b"") if len(v) > 30)
    other.state.store.write([("records", key, seal(value[:-5] + bytes([value[-5] ^ 1])))])
    assert verify(other)[1] == []
    assert verify(one)[0] != verify(other)[0]


def test_the_digest_can_be_compared_with_that_of_an_older_release() -> None:
    """Members of different releases compare digests during a rolling upgrade, so the hashed bytes are fixed."""

    def frame(*parts: bytes) -> bytes:
        return b"".join(p64(len(part)) + part for part in parts)

    engine, transaction = MemoryEngine(), with_blob(1, b"blob")
    feed(engine, *upload(b"blob"), *in_fragments(b"%016d" % 10, 10, transaction, user=b"user"))
    (stored,) = transaction.records
    hashed = frame(p64(1) + p64(10), b"+", p64(len(stored.data))) + stored.data
    hashed += frame(p64(4), stored.blob.crc32c.to_bytes(4)) + frame(p64(10), b" ", b"user", b"", b"", p64(1))
    assert verify(engine) == (hashlib.sha256(hashed).digest(), [])


def test_missing_record_is_reported() -> None:
    engine = filled(StoreEngine(MemoryStore(), TRANSACTION_ID_RETENTION))
    engine.state.store.write([("records", p64(4) + p64(40), None)])
    assert verify(engine) == (b"", [f"object {p64(4).hex()} of transaction {p64(40).hex()} is missing"])


def test_record_without_a_transaction_is_reported() -> None:
    engine = filled(StoreEngine(MemoryStore(), TRANSACTION_ID_RETENTION))
    (value,) = [value for key, value in engine.state.store.scan("records", p64(4)) if key == p64(4) + p64(40)]
    engine.state.store.write([("records", p64(4) + p64(41), value)])
    feed(engine, *in_fragments(b"%016d" % 50, 50, change(7)))
    assert verify(engine)[1] == ["transactions list 9 records, but 10 are stored"]


def test_uncommitted_fragments_are_ignored(engine: StoreEngine) -> None:
    parts = [change(*range(start, start + 1000)) for start in range(100, 4100, 1000)]
    feed(engine, *in_fragments(b"%016d" % 10, 10, *parts, change(0))[:-1])
    feed(engine, *in_fragments(b"%016d" % 20, 20, change(1)))
    assert engine.state.store.floor_key("records", p64(100) + p64(99)) is not None, (
        "the orphaned fragments were removed too early for this test"
    )
    verification = engine.start_verification(engine.last_tid, False)
    assert finish(verification)[1] == []
    assert verification.records == 1


def test_truncated_blob_is_reported() -> None:
    engine = filled(StoreEngine(MemoryStore(), TRANSACTION_ID_RETENTION))
    *_, (key, _) = ((k, v) for k, v in engine.state.store.scan("blobs", b"") if len(k) == 12)
    engine.state.store.write([("blobs", key, seal(b"short"))])
    (problem,) = verify(engine)[1]
    assert problem.startswith(f"object {p64(3).hex()} of transaction {p64(20).hex()}: blob chunk ")


def test_blob_with_other_contents_in_a_valid_chunk_is_reported() -> None:
    engine = MemoryEngine()
    feed(engine, *upload(b"blob"), *in_fragments(b"%016d" % 10, 10, with_blob(1, b"blob")))
    (key,) = (key for key, _ in engine.state.store.scan("blobs", b"") if len(key) == 12)
    engine.state.store.write([("blobs", key, seal(b"blot"))])
    assert verify(engine)[1] == [f"object {p64(1).hex()} of transaction {p64(10).hex()}: blob checksum mismatch"]


# ---- references ------------------------------------------------------------------------------------------------


def test_dangling_references_are_reported(engine: StoreEngine) -> None:
    root = pb.Transaction()
    root.records.add(oid=p64(0), data=record(1, 2, 99))
    root.records.add(oid=p64(1), data=record(0))
    root.records.add(oid=p64(2), data=record())
    feed(engine, *in_fragments(b"%016d" % 10, 10, root))
    gone = f"object {p64(0).hex()} of transaction {p64(10).hex()} refers to {p64(99).hex()}, which does not exist"
    assert verify(engine, references=True)[1] == [gone]
    assert verify(engine)[1] == []
    deleting = pb.Transaction()
    deleting.records.add(oid=p64(2), base_serial=p64(10), no_data=True)
    feed(engine, *in_fragments(b"%016d" % 20, 20, deleting))
    assert verify(engine, references=True)[1] == [gone.replace(p64(99).hex(), p64(2).hex()), gone]
    assert verify(engine, p64(10), references=True)[1] == [gone]  # The object still existed at that tid.
    fixed = pb.Transaction()
    fixed.records.add(oid=p64(0), base_serial=p64(10), data=record(1))
    feed(engine, *in_fragments(b"%016d" % 30, 30, fixed))
    assert verify(engine, references=True)[1] == []  # The references of old revisions are not checked.


def test_references_in_wrapped_records_are_followed(engine: StoreEngine) -> None:
    root = pb.Transaction()
    root.records.add(oid=p64(0), data=b".z" + zlib.compress(record(1, 98)))
    root.records.add(oid=p64(1), data=b".h" + hexlify(record(99)))
    feed(engine, *in_fragments(b"%016d" % 10, 10, root))
    assert [problem.split()[-5][:-1] for problem in verify(engine, references=True)[1]] == [
        p64(98).hex(),
        p64(99).hex(),
    ]


def test_non_zodb_records_are_reported_once(engine: StoreEngine) -> None:
    feed(engine, *in_fragments(b"%016d" % 10, 10, change(0, 1, 2)))
    (problem,) = verify(engine, references=True)[1]
    assert problem.startswith("cannot check the references of 3 current records")


def test_number_of_listed_problems_is_limited(engine: StoreEngine) -> None:
    many = pb.Transaction()
    many.records.add(oid=p64(0), data=record(*range(100, 100 + MAX_REPORTED_PROBLEMS + 50)))
    feed(engine, *in_fragments(b"%016d" % 10, 10, many))
    problems = verify(engine, references=True)[1]
    assert len(problems) == MAX_REPORTED_PROBLEMS + 1
    assert problems[-1] == "further problems were found but are not listed"


# ---- interrupted -----------------------------------------------------------------------------------------------


def test_pack_or_store_replacement_interrupts_a_scan(engine: StoreEngine, tmp_path: Path) -> None:
    filled(engine)
    verification = engine.start_verification(engine.last_tid, False)
    feed(engine, *in_fragments(b"%016d" % 50, 50, change(7)))
    assert finish(verification)[1] == []  # Later commits do not interrupt the scan.

    verification = engine.start_verification(p64(40), False)
    pack = pb.PackCommand(pack_id=b"p" * 16, tid=p64(40))
    feed(engine, pb.Command(pack=pack).SerializeToString())
    with pytest.raises(OperationInterrupted):
        verification.step()
    with pytest.raises(PackedError):
        engine.start_verification(p64(30), False)
    before = verify(engine)
    assert before[1] == []
    while engine.packs.pack_step(1):
        assert verify(engine) == before
    assert verify(engine) == before

    verification = engine.start_verification(p64(50), False)
    other = MemoryStore()
    filled(StoreEngine(other, TRANSACTION_ID_RETENTION))
    engine.replace_store(other).close()
    with pytest.raises(OperationInterrupted):
        verification.step()


def test_a_failed_read_is_raised_unless_the_node_can_record_it() -> None:
    engine, error = MemoryEngine(), EngineError("checksum mismatch")
    with pytest.raises(EngineError, match="checksum mismatch"):
        engine.report_failed_read(error)
    engine.state.shared.on_failed_read = mark = Mock()
    engine.report_failed_read(error)
    mark.assert_called_once_with(error)


def test_the_fast_path_has_the_digest_of_the_general_path(request) -> None:
    """A check of references takes the general path for every record."""
    rng, engine = random.Random(request.config.getoption("--seed")), MemoryEngine()
    for index, command in enumerate(itertools.islice(generate_commands(rng, engine), 100), 1):
        engine.databases.apply([entry(index, command.SerializeToString())])
        if index % 10 == 0:
            fast, general = (engine.start_verification(engine.last_tid, each) for each in (False, True))
            for scan in (fast, general):
                scan._verify_references = lambda *_: ()  # the records are no pickles
                finish(scan)
            assert (fast.digest, fast.records, fast.bytes_read) == (
                general.digest,
                general.records,
                general.bytes_read,
            )
    assert fast.digest and fast.records
