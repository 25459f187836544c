"""Tests that verification continues after corrupt blocks, reports what is lost, and reads everything else."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from hypothesis import given
from hypothesis import strategies as st
from raftstorage.node.engine.engine import TRANSACTION_ID_RETENTION
from raftstorage.node.engine.store.rocksdb import RocksStore
from raftstorage.node.engine.types import EngineAccessError, EngineError, TableCorrupt
from raftstorage.node.engine.verify import scan_batches

from tests.support.engine_commands import change, feed, in_fragments, p64
from tests.support.engines import RocksEngine, StoreEngine
from tests.support.memory_store import MemoryStore

OBJECTS = 3000


def fill(engine: StoreEngine) -> StoreEngine:
    for start in range(0, OBJECTS, 100):
        made = change(*range(start, start + 100), size=300)
        feed(engine, *in_fragments(b"%016d" % start, start + 10, made))
    return engine


def verify(engine: StoreEngine) -> tuple[int, bytes, list[str]]:
    """Return the number of records read, the digest and the problems."""
    found = engine.start_verification(engine.last_tid, False)
    while found.step():
        pass
    return found.records, found.digest, found.problems


class BlockStore(MemoryStore):
    """A store of record blocks in which a scan fails if it reaches, or starts in, one of the `bad` blocks."""

    bad: tuple[tuple[bytes, bytes], ...] = ()

    def scan(self, family: str, start: bytes, *limits: Any) -> Iterator[tuple[bytes, bytes]]:
        bad = self.bad if family == "records" else ()
        if any(first <= start <= last for first, last in bad):
            raise EngineError("a bad block")
        for key, value in super().scan(family, start, *limits):
            if any(first <= key <= last for first, last in bad):
                raise EngineError("a bad block")
            yield key, value


def key(number: int) -> bytes:
    return p64(number * number * 1000) + p64(number)


def read_all(lost: set[int], items: int) -> tuple[list[bytes], int, list[EngineError]]:
    store = BlockStore()
    store.write([("records", key(number), b"value") for number in range(100)])
    store.bad = tuple((key(number), key(number)) for number in lost)
    problems: list[EngineError] = []
    found: list[bytes] = []
    gaps = 0
    for batch in scan_batches(store, "records", b"", items, 1 << 20, problems.append):
        gaps += batch is None
        assert len(batch or ()) <= items
        found += [at for at, _ in batch or ()]
    return found, gaps, problems


ITEMS = st.sampled_from([1, 7, 50])


@given(st.integers(0, 99), st.integers(0, 20), ITEMS)
def test_everything_outside_the_corrupt_block_is_read(first: int, count: int, items: int) -> None:
    lost = set(range(first, min(first + count, 100)))
    found, gaps, problems = read_all(lost, items)
    assert found == [key(number) for number in range(100) if number not in lost]
    assert gaps == len(problems) == (count > 0)


@given(st.sets(st.integers(0, 99), min_size=1, max_size=40), ITEMS)
def test_several_corrupt_blocks_hide_only_the_keys_between_them(lost: set[int], items: int) -> None:
    found, gaps, problems = read_all(lost, items)
    assert found == sorted(set(found))
    assert not set(found) & set(map(key, lost))
    outside = {key(number) for number in range(100) if not min(lost) <= number <= max(lost)}
    assert outside <= set(found)
    assert gaps == len(problems) > 0


def test_corruption_up_to_the_last_key_is_reported() -> None:
    store = BlockStore()
    store.write([("records", p64(1) + p64(1), b"value"), ("records", p64(2) + p64(2), b"value")])
    store.bad = ((p64(2) + p64(2), b"\xff" * 16),)
    problems: list[EngineError] = []
    found = [
        pair for batch in scan_batches(store, "records", b"", 9, 1 << 20, problems.append) for pair in batch or ()
    ]
    assert found == [(p64(1) + p64(1), b"value")]
    assert list(map(str, problems)) == [
        f"records cannot be read after object {p64(1).hex()} of transaction {p64(1).hex()}: a bad block"
    ]


def test_each_lost_record_is_reported() -> None:
    store = BlockStore()
    engine = fill(StoreEngine(store, TRANSACTION_ID_RETENTION))
    last = p64(OBJECTS - 100 + 10)
    assert verify(engine)[2] == []
    store.bad = ((p64(120) + p64(110), p64(122) + p64(110)),)
    records, digest, problems = verify(engine)
    assert (records, digest) == (OBJECTS - 3, b"")
    (problem,) = problems  # Point lookups still work, because only scans fail in this store.
    assert problem.startswith(
        f"records cannot be read after object {p64(119).hex()} of transaction {p64(110).hex()}"
    )
    store.bad = ()
    store.write([("records", p64(number) + last, None) for number in (2990, 2999)])
    assert verify(engine)[2] == [
        f"object {p64(number).hex()} of transaction {last.hex()} is missing" for number in (2990, 2999)
    ]


@pytest.mark.parametrize("part", [4, 3, 2])
def test_flipped_byte_in_a_rocksdb_file(tmp_path: Path, part: int) -> None:
    engine = fill(RocksEngine(tmp_path / "db"))
    expected, digest, problems = verify(engine)
    assert (expected, problems) == (OBJECTS, [])
    engine.flush()
    engine.close()
    table = max((tmp_path / "db").glob("*.sst"), key=lambda file: file.stat().st_size)
    raw = bytearray(table.read_bytes())
    raw[len(raw) // part] ^= 1
    table.write_bytes(raw)

    store = RocksStore(tmp_path / "db")
    lost = []
    for number in range(OBJECTS):
        try:
            assert store.get("records", p64(number) + p64(number // 100 * 100 + 10)) is not None
        except EngineError:
            lost.append(number)
    store.close()
    engine = RocksEngine(tmp_path / "db")
    try:
        records, found, problems = verify(engine)
    finally:
        engine.close()
    assert found != digest
    assert found == b""
    assert records == OBJECTS - len(lost)
    assert len(lost) in range(1, 100), "the flipped byte is not in a block of records"
    named = [problem.partition(":")[0] for problem in problems if problem.startswith("object ")]
    assert named == [
        f"object {p64(number).hex()} of transaction {p64(number // 100 * 100 + 10).hex()}" for number in lost
    ]


@pytest.mark.parametrize(
    ("kinds", "reported"),
    [
        ((EngineError, EngineError), ["first"]),
        ((EngineError, TableCorrupt), ["second"]),
        ((TableCorrupt, TableCorrupt), ["first"]),
        ((EngineAccessError, EngineAccessError), ["first"]),
        ((EngineAccessError, EngineError), ["second", "first"]),
    ],
)
def test_a_scan_keeps_the_first_failure_of_each_kind_but_prefers_a_corrupt_table(monkeypatch, kinds, reported):
    """A report about a table pauses compactions, so no earlier finding may hide it."""
    engine = StoreEngine(MemoryStore())
    feed(engine, *in_fragments(bytes(16), 10, change(1, 2)))
    mock_read = Mock(side_effect=[kinds[0]("first"), kinds[1]("second")])
    monkeypatch.setattr("raftstorage.node.engine.verify.read_record_header", mock_read)
    scan = engine.start_verification(engine.last_tid, False)
    while scan.step():
        pass
    assert [str(each).split()[-1] for each in scan.failures] == reported and not scan.digest
