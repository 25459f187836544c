"""Tests that the commit fast path produces the same state as the general path."""

from __future__ import annotations

import random
from collections import Counter

import pytest
from raftstorage.node.engine.schema import MAX_INLINE_BYTES
from raftstorage.proto import storage_pb2 as pb

from tests.support.engine_commands import allocate, feed, p64
from tests.support.engines import MemoryEngine

OIDS = range(12)


def any_commit(engine: MemoryEngine, rng: random.Random) -> bytes:
    """Draw a commit that usually qualifies for the fast path."""

    def rarely() -> bool:
        return rng.random() < 0.03

    tid = int.from_bytes(engine.last_tid, "big") + rng.choice((1, 1, 1, 5))
    made = pb.Transaction(user=b"me", status=b"pp" if rarely() else rng.choice((b"", b" ")))
    for oid in rng.choices(OIDS, k=rng.choice((0, 1, 1, 2, 3))):  # An oid may occur twice.
        serial = p64(7) if rarely() else engine.reader.current_serial(p64(oid)) or rng.choice((b"", p64(0)))
        record = made.records.add(oid=p64(oid), base_serial=serial, data=b"%d " % tid)
        if rarely():
            record.data = b"x" * (MAX_INLINE_BYTES + 1)
        if rarely():
            record.more = True
        if rarely():
            record.data, record.no_data = b"", True
        if rarely():
            record.data_tid = serial
        if rarely():
            record.blob.upload_id = bytes(16)
    if rarely():
        made.checks.add(oid=p64(1), serial=engine.reader.current_serial(p64(1)) or b"")
    if rarely():
        made.tid = p64(tid)
    command = pb.Command()
    commit = command.commit
    commit.transaction_id = b"i" if rarely() else rng.choice((bytes(16), rng.randbytes(16)))
    commit.tid, commit.transaction = p64(0 if rarely() else tid), made.SerializeToString()
    if rarely():
        commit.transaction = b"no transaction"
    if rarely():
        commit.fragments = 1
    return command.SerializeToString()


def test_fast_path_matches_the_general_path(monkeypatch: pytest.MonkeyPatch, rng: random.Random) -> None:
    short, long = MemoryEngine(), MemoryEngine()
    path_counts: Counter[bool] = Counter()
    real = short.commits._try_fast_commit

    def counted(*arguments: object) -> object:
        outcome = real(*arguments)  # type: ignore[arg-type]
        path_counts[outcome is not None] += 1
        return outcome

    monkeypatch.setattr(short.commits, "_try_fast_commit", counted)
    monkeypatch.setattr(long.commits, "_try_fast_commit", lambda *arguments: None)
    feed(short, allocate(len(OIDS)))
    feed(long, allocate(len(OIDS)))
    for number in range(1500):
        command = any_commit(short, rng)
        assert feed(short, command) == feed(long, command)
        if not number % 100:
            assert short.digest() == long.digest()
    assert short.digest() == long.digest()
    assert min(path_counts[True], path_counts[False]) > 200, path_counts
