"""The regex-based reference scanner of the garbage collector must agree with `references`."""

from __future__ import annotations

import random
import tracemalloc
from typing import Any

import pytest
from hypothesis import given
from raftstorage.node.pack.gc import fast_references
from raftstorage.proto.records import references
from zodbpickle import pickle as zodbpickle

from tests.support.engine_commands import p64
from tests.support.fuzzing import explore
from tests.support.pickles import BOMBS, Pickled, Reference, a_database, states


def test_records_of_a_database() -> None:
    """Only records that refer to the same object twice fall back to `references`."""
    records = a_database()
    found = [fast_references(record) for record in records]
    assert all(refs in (None, references(record)) for refs, record in zip(found, records, strict=True))
    assert all(
        refs is not None
        or len(set(references(record))) < len(references(record))
        or b"wref" in record
        or len(record) > 60_000
        for refs, record in zip(found, records, strict=True)
    )
    assert sum(map(len, filter(None, found))) > 100


@pytest.mark.parametrize("size", [0, 1, 7, 8, 9, 63, 64, 65, 255, 256, 5000])
@pytest.mark.parametrize("kind", [bytes, str])
def test_strings_of_every_size(size: int, kind: Any) -> None:
    text = b"Q" * size if kind is bytes else "Q" * size
    state = {"a": text, "b": Reference((p64(7), ("module", "Class"))), "c": [text], "d": Reference(p64(8))}
    record = b"cmodule\nClass\nq\x00." + Pickled(3, zodbpickle.Pickler).record(state)
    assert fast_references(record) in (None, references(record))
    state["b"] = Reference(p64(7))
    record = b"cmodule\nClass\nq\x00." + Pickled(3, zodbpickle.Pickler).record(state)
    assert fast_references(record) == references(record) == [p64(7), p64(8)]


@given(state=states)
def finds_the_same(state: Any) -> None:
    record = b"\x80\x03cmodule\nClass\nq\x00." + Pickled(3, zodbpickle.Pickler).record(state)
    assert fast_references(record) in (None, references(record))


def test_references_of_every_form() -> None:
    explore(finds_the_same, 120)


def test_corrupt_records() -> None:
    """The scanner may find references in an invalid record. If `references` succeeds, both must agree."""
    rng, compared = random.Random(5), 0
    for record in a_database()[:200]:
        if len(record) > 2000:
            continue
        for _ in range(30):
            damaged = bytearray(record)
            damaged[rng.randrange(len(damaged))] = (
                rng.choice(b"(Qtq.hCU\x08\x86\x85}]") if rng.random() < 0.7 else 0
            )
            found = fast_references(bytes(damaged))
            try:
                expected = references(bytes(damaged))
            except ValueError:
                continue
            assert found in (None, expected)
            compared += found is not None
    assert compared > 100


@pytest.mark.parametrize("name", BOMBS)
def test_a_pickle_bomb_uses_few_resources(name: str) -> None:
    bomb = b"cmodule\nClass\n." + BOMBS[name][: 16 << 10]
    fast_references(b"")  # compile the regular expressions first
    tracemalloc.start()
    try:
        fast_references(bomb)
    finally:
        peak = tracemalloc.get_traced_memory()[1]
        tracemalloc.stop()
    assert peak < 8 << 20
