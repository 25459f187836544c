"""Test harness: a transaction coordinator on a mock leader, and sample transactions."""

from __future__ import annotations

from typing import Any

from raftstorage.node.engine.types import Z64, ApplyResult
from raftstorage.node.raft.types import Entry
from raftstorage.node.transactions.coordinator import Coordinator
from raftstorage.node.transactions.pending import CoordinatorLimits, PendingTransaction
from raftstorage.proto import storage_pb2 as pb

from tests.support.mock_leader import MockLeader
from tests.support.transaction_parts import collect_parts, split_transaction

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


class CoordinatorNode(MockLeader):
    """A mock leader with a real coordinator. Each request returns a list that receives its responses."""

    def __init__(self, limits: CoordinatorLimits | None = None, **options: Any) -> None:
        super().__init__()
        self.wall = NOW
        self.coordinator = Coordinator(self.engine, self, lambda: self.wall, 30.0, limits, **options)

    def apply(self, max_entries: int | None = None, now: float = NOW) -> list[tuple[Entry, ApplyResult]]:
        applied = super().apply(max_entries)
        self.coordinator.on_applied(applied, now)
        return applied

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


class PartsNode(CoordinatorNode):
    """Sends transactions in parts, unless `large` is false."""

    def ask(
        self, how: str, transaction_id: bytes, transaction: pb.Transaction, large: bool = True
    ) -> list[pb.Event]:
        responses: list[pb.Event] = []
        if self.coordinator.respond_if_duplicate(transaction_id, responses.append, vote=how == "vote"):
            return responses
        if large:
            bodies, rest = split_transaction(transaction, [3] * 100)
            parts = collect_parts(transaction_id, bodies, rest)
            found = pb.Transaction.FromString(rest)
            work = PendingTransaction("me", transaction_id, found, rest, responses.append, how == "vote", parts)
        else:
            body = transaction.SerializeToString()
            work = PendingTransaction("me", transaction_id, transaction, body, responses.append, how == "vote")
        self.coordinator.begin(work, NOW)
        return responses

    def vote(self, transaction_id: bytes, transaction: pb.Transaction, large: bool = True) -> list[pb.Event]:
        return self.ask("vote", transaction_id, transaction, large)

    def commit(self, transaction_id: bytes, transaction: pb.Transaction, large: bool = True) -> list[pb.Event]:
        return self.ask("commit", transaction_id, transaction, large)

    def small(self, transaction_id: bytes, *writes: int, **more: Any) -> list[pb.Event]:
        """Vote on a small transaction."""
        return self.ask("vote", transaction_id, change(*writes, **more), large=False)

    def turn(self, count: int = 1000) -> int:
        """Run the coordinator's deferred work, and return the number of steps."""
        for number in range(count):
            if not self.coordinator.has_deferred_work:
                return number
            self.coordinator.advance(NOW)
        return count


def reserved(responses: list[pb.Event]) -> bool:
    return [each.HasField("vote") and not each.vote.conflicts for each in responses] == [True]
