"""Helpers that build serialized log commands and apply them to an engine."""

from __future__ import annotations

from collections.abc import Callable, Generator
from typing import Any

from raftstorage.node.engine.engine import Engine
from raftstorage.node.engine.types import Z64, ApplyResult, ScanPosition, append_page
from raftstorage.node.raft.types import Entry, EntryKind
from raftstorage.proto import storage_pb2 as pb

from tests.support.engines import StoreEngine


def p64(number: int) -> bytes:
    return number.to_bytes(8, "big")


def allocate(count: int) -> bytes:
    return pb.Command(allocate=pb.AllocateCommand(count=count)).SerializeToString()


def run(transaction_id: bytes, tid: bytes, bodies: list[bytes], rest: bytes) -> list[bytes]:
    """Return the commands that make up one transaction."""
    entries = [
        pb.Command(
            fragment=pb.FragmentCommand(transaction_id=transaction_id, tid=tid, number=number, transaction=body)
        )
        for number, body in enumerate(bodies)
    ]
    commit = pb.CommitCommand(transaction_id=transaction_id, tid=tid, transaction=rest, fragments=len(bodies))
    return [each.SerializeToString() for each in [*entries, pb.Command(commit=commit)]]


def change(*writes: int, base: int = 0, size: int = 4, checks: tuple[int, ...] = ()) -> pb.Transaction:
    made = pb.Transaction()
    for oid in writes:
        made.records.add(oid=p64(oid), base_serial=p64(base), data=b"%d" % (oid % 10) * size)
    for oid in checks:
        made.checks.add(oid=p64(oid), serial=p64(base))
    return made


def in_fragments(transaction_id: bytes, tid: int, *parts: pb.Transaction, user: bytes = b"") -> list[bytes]:
    """Return the commands of a transaction in which every part except the last is a fragment."""
    rest = pb.Transaction(user=user)
    rest.MergeFrom(parts[-1])
    return run(
        transaction_id, p64(tid), [part.SerializeToString() for part in parts[:-1]], rest.SerializeToString()
    )


def entry(index: int, command: bytes, term: int = 1) -> Entry:
    return Entry(term, index, EntryKind.COMMAND if command else EntryKind.NOOP, command)


def everything(engine: Engine, max_bytes: int = 1 << 30) -> list[pb.CommittedTransaction]:
    """Return all committed transactions."""
    found: list[pb.CommittedTransaction] = []
    at: ScanPosition | None = ScanPosition(Z64)
    while at is not None:
        tid, skip = at
        page, at = engine.reader.transactions(tid, None, max_bytes, skip)
        append_page(found, page, skip)
    return found


def feed(engine: StoreEngine, *commands: bytes) -> list[ApplyResult]:
    return [engine.apply(entry(engine.applied_index + 1, command)) for command in commands]


def finish(steps: Generator[None, None, Any], after_step: Callable[[], None] = lambda: None) -> Any:
    """Run all steps of a long read, and return its result."""
    while True:
        try:
            next(steps)
        except StopIteration as stop:
            return stop.value
        after_step()


def crash_log() -> list[bytes]:
    log = []
    for number in range(1, 200):
        parts = [change(number * 10 + each, size=500) for each in range(number % 4)]
        log += in_fragments(b"%016d" % number, number, *parts, change(number * 10 + 9))
        if number % 7 == 0:
            log += in_fragments(b"%016d" % (number + 500), number + 1, change(9999), change(9998))[:1]
    return log
