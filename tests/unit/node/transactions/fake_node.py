"""A fake node around a transaction coordinator, with sample transactions."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from raftstorage.node.engine.types import Z64
from raftstorage.node.raft.types import Entry, EntryKind, NotLeader
from raftstorage.node.transactions.coordinator import Coordinator
from raftstorage.node.transactions.pending import CoordinatorLimits, PendingTransaction
from raftstorage.proto import storage_pb2 as pb

from tests.support.engines import MemoryEngine

NOW = 1_700_000_000.0
A, B, C = b"A" * 16, b"B" * 16, b"C" * 16


def oid(number: int) -> bytes:
    return number.to_bytes(8, "big")


def change(*writes: int, base: bytes = Z64, checks: tuple[int, ...] = (), tid: bytes = b"") -> pb.Transaction:
    transaction = pb.Transaction(tid=tid)
    for number in writes:
        transaction.records.add(oid=oid(number), base_serial=base, data=b"data %d" % number)
    for number in checks:
        transaction.checks.add(oid=oid(number), serial=Z64)
    return transaction


class Node:
    """A coordinator with an engine and a log that holds back proposals until `apply` is called."""

    def __init__(self, limits: CoordinatorLimits | None = None, **options: Any) -> None:
        self.engine = MemoryEngine()
        self.log: list[bytes] = []
        self.leads = True
        self.term = 1
        self.wall = NOW
        self.coordinator = Coordinator(self.engine, self, lambda: self.wall, 30.0, limits, **options)

    def propose(self, data: bytes) -> int:
        return self.propose_many([data])

    def propose_many(self, data: Sequence[bytes]) -> int:
        if not self.leads:
            raise NotLeader("no")
        self.log += data
        return self.engine.applied_index + len(self.log) - len(data) + 1

    def apply(self, now: float = NOW, term: int | None = None) -> None:
        batch = []
        for data in self.log:
            index = self.engine.applied_index + 1
            entry = Entry(term or self.term, index, EntryKind.COMMAND, data)
            batch.append((entry, self.engine.apply(entry)))
        self.log.clear()
        self.coordinator.on_applied(batch, now)

    def vote(
        self, transaction_id: bytes, transaction: pb.Transaction, now: float = NOW, owner: object = None
    ) -> list[pb.Event]:
        responses: list[pb.Event] = []
        body = transaction.SerializeToString()
        if not self.coordinator.respond_if_duplicate(transaction_id, responses.append, vote=True):
            self.coordinator.begin(
                PendingTransaction(owner, transaction_id, transaction, body, responses.append, True), now
            )
        return responses

    def commit(self, transaction_id: bytes, transaction: pb.Transaction, now: float = NOW) -> list[pb.Event]:
        responses: list[pb.Event] = []
        body = transaction.SerializeToString()
        if not self.coordinator.respond_if_duplicate(transaction_id, responses.append):
            self.coordinator.begin(
                PendingTransaction(None, transaction_id, transaction, body, responses.append, False), now
            )
        return responses

    def finish(self, transaction_id: bytes, now: float = NOW) -> list[pb.Event]:
        responses: list[pb.Event] = []
        self.coordinator.finish(transaction_id, now, responses.append)
        return responses

    def oids(self, count: int) -> list[pb.Event]:
        responses: list[pb.Event] = []
        self.coordinator.oids.allocate(count, responses.append)
        return responses
