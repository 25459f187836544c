"""Tests of commits that are interleaved with the fragments of a large transaction.

The result must be the same as if the large transaction had been committed unfragmented after them.
"""

from __future__ import annotations

import random

import pytest
from raftstorage.node.engine.types import ApplyResult, Conflict
from raftstorage.proto import storage_pb2 as pb

from tests.support.engine_commands import allocate, change, everything, feed, in_fragments, p64
from tests.support.engines import MemoryEngine, StoreEngine

A, B, C = b"A" * 16, b"B" * 16, b"C" * 16


def interleavable(transaction_id: bytes, tid: int, *parts: pb.Transaction) -> list[bytes]:
    first, *others = in_fragments(transaction_id, tid, *parts)
    command = pb.Command.FromString(first)
    command.fragment.allows_interleaving = True
    return [command.SerializeToString(), *others]


def small(transaction_id: bytes, tid: int, *writes: int, base: int = 0) -> bytes:
    (command,) = in_fragments(transaction_id, tid, change(*writes, base=base))
    return command


def test_other_transactions_commit_and_are_readable_between_fragments() -> None:
    engine = MemoryEngine()
    first, second, end = interleavable(A, 50, change(1, 2), change(3), change(4))
    feed(engine, first)
    outcomes = feed(engine, small(B, 20, 8), allocate(5), allocate(1), second, small(C, 30, 8, base=20))
    assert [outcomes[0].tid, outcomes[-1].tid] == [p64(20), p64(30)]
    assert engine.last_tid == p64(30) and engine.reader.current_serial(p64(1)) is None
    assert not engine.fragments.has_orphans
    (outcome,) = feed(engine, end)
    assert outcome.tid == engine.last_tid == engine.reader.current_serial(p64(3)) == p64(50)
    assert [each.tid for each in everything(engine)] == [p64(20), p64(30), p64(50)]


def test_oid_in_a_fragment_is_not_allocated_before_the_commit() -> None:
    engine = MemoryEngine()
    first, end = interleavable(A, 50, change(77), change(1))
    _, given = feed(engine, first, allocate(5))
    assert given.first_oid == p64(78)
    assert feed(engine, end)[0].tid


@pytest.mark.parametrize("early", [True, False])
def test_interleaved_commit_wins_a_conflict(early: bool) -> None:
    """It wins whether or not the conflicting fragment has already been applied."""
    engine = MemoryEngine()
    first, second, end = interleavable(A, 50, change(1), change(2), change(3))
    feed(engine, first, *([second] if early else []), small(B, 20, 2), *([] if early else [second]))
    (outcome,) = feed(engine, end)
    assert outcome.tid is None and [(each.oid, each.serial) for each in outcome.conflicts] == [(p64(2), p64(20))]
    assert engine.fragments.has_orphans and engine.reader.current_serial(p64(2)) == p64(20)
    feed(engine, b"", b"", b"")
    assert not engine.fragments.has_orphans and len(list(engine.state.store.scan("records", b""))) == 1


@pytest.mark.parametrize(("oid", "base"), [(1, p64(10)), (2, b"")], ids=["cached object", "new object"])
def test_interleaved_conflict_names_the_serial_that_both_transactions_read(oid: int, base: bytes) -> None:
    """The fast path would take the update of a cached object, and the large transaction would overwrite it."""
    engine = MemoryEngine()
    update = pb.Transaction(records=[{"oid": p64(oid), "base_serial": base}])
    first, end = interleavable(A, 50, update, change(3))
    outcome = feed(engine, small(C, 10, 1), first, *in_fragments(B, 20, update), end)[-1]
    assert outcome.conflicts == (Conflict(p64(oid), p64(20), base or p64(0)),)


@pytest.mark.parametrize(
    "interrupting_command",
    [
        b"",
        small(B, 50, 9),
        small(B, 60, 9),
        small(A, 20, 9),
        in_fragments(B, 20, change(9), change(8))[0],
        b"\xff",
    ],
    ids=[
        "another term",
        "same tid",
        "a later tid",
        "same transaction id",
        "another fragment sequence",
        "malformed command",
    ],
)
def test_entry_that_cannot_interleave_aborts_the_sequence(interrupting_command: bytes) -> None:
    engine = MemoryEngine()
    first, end = interleavable(A, 50, change(1), change(2))
    feed(engine, first, interrupting_command)
    (outcome,) = feed(engine, end)
    assert outcome.tid is None or outcome.is_duplicate
    assert engine.reader.current_serial(p64(1)) is None


def test_any_commit_aborts_a_sequence_that_does_not_allow_interleaving() -> None:
    """Replicas with an older release abort the sequence, and all replicas must agree."""
    first, end = in_fragments(A, 50, change(1), change(2))
    assert feed(MemoryEngine(), first, small(B, 20, 9), end)[-1].rejection


def test_interleaving_stops_at_the_first_read_check() -> None:
    """Otherwise the final entry would have to repeat all read checks."""
    engine = MemoryEngine()
    parts = change(1), change(2, checks=(5,)), change(3)
    first, second, end = interleavable(A, 50, *parts)
    feed(engine, first, small(B, 20, 9), second, small(C, 30, 5))
    assert feed(engine, end)[0].rejection
    first, second, end = interleavable(A, 90, *parts)
    assert feed(engine, first, second, end)[-1].conflicts[0].is_read_conflict


def seen(engine: StoreEngine, outcome: ApplyResult) -> tuple[object, ...]:
    return bool(outcome.tid), everything(engine), engine.approximate_size()[1]


def test_any_interleaving_gives_the_same_result() -> None:
    """The result is the same as if all other commits had preceded the large transaction."""
    committed = 0
    for seed in range(300):
        rng = random.Random(seed)
        mixed, after = MemoryEngine(), MemoryEngine()
        for engine in (mixed, after):
            feed(engine, small(b"0" * 16, 10, *range(1, 9)))
        oids = rng.sample(range(1, 14), 9)
        parts = [pb.Transaction() for _ in range(3)]
        for at, oid in enumerate(oids):
            parts[at // 3].MergeFrom(change(oid, base=10 if oid < 9 else 0))
        run = interleavable(A, 90, *parts)
        others = [
            small(b"%016d" % n, 20 + n, oid, base=10 if oid < 9 else 0)
            for n, oid in enumerate(rng.sample(range(1, 30), 3))
        ]
        order = sorted([*range(len(run) - 1), *(rng.random() * 3 for _ in others)])
        left = iter(others)
        for position in order:
            feed(mixed, run[position] if isinstance(position, int) else next(left))
        whole = seen(mixed, feed(mixed, run[-1])[0])
        expected = seen(after, feed(after, *others, *in_fragments(A, 90, *parts))[-1])
        assert whole == expected, seed
        committed += bool(whole[0])
    assert 50 < committed < 250, "too few runs committed, or too few were rejected"
