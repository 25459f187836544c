"""The properties of `test_coordinator_properties`, with transactions that are sent in parts.

Large and small transactions are mixed, conflict checks are interleaved with all other events, and elections
truncate fragment sequences at any point.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest
from hypothesis import strategies as st
from hypothesis.stateful import initialize, rule
from raftstorage.node.transactions import conflict_check, pending
from raftstorage.node.transactions.coordinator import Coordinator
from raftstorage.node.transactions.pending import PendingTransaction
from raftstorage.proto import storage_pb2 as pb

from tests.support.engines import MemoryEngine
from tests.support.fuzzing import Reply, explore
from tests.support.transaction_parts import collect_parts, join_parts, split_transaction
from tests.unit.node.transactions.commit_machine import CommitMachine, specs, who


@pytest.fixture(autouse=True)
def small_bounds(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Lower the limits so that three objects need several slices and the coarse lock."""
    monkeypatch.setattr(conflict_check, "SLICE_OBJECTS", 1)
    monkeypatch.setattr(pending, "COARSE_LOCK_THRESHOLD", 2)
    yield


class LargeCommitMachine(CommitMachine):
    engine = MemoryEngine

    @initialize(shapes=st.lists(st.lists(st.integers(1, 2), max_size=3), min_size=1, max_size=5))
    def shape(self, shapes: list[list[int]]) -> None:
        """Choose the records per part, used in rotation for each request. No parts means a single request."""
        self.shapes = shapes
        self.turn = 0

    def submit_body(self, coordinator: Coordinator, votes: bool, reply: Reply, body: bytes) -> None:
        self.turn += 1
        shape = self.shapes[self.turn % len(self.shapes)]
        bodies, rest = split_transaction(pb.Transaction.FromString(body), shape, cut=3)
        if not bodies:
            super().submit_body(coordinator, votes, reply, body)
            return
        parts = collect_parts(reply.txn.identity, bodies, rest)
        found = pb.Transaction.FromString(rest)
        work = PendingTransaction(reply.owner, reply.txn.identity, found, rest, reply, votes, parts)
        self.submit(coordinator, work)

    def body_of(self, command: pb.Command) -> bytes:
        """For a large transaction, collect its contents from the preceding log entries."""
        count = command.commit.fragments
        if not count:
            return super().body_of(command)
        commands = (pb.Command.FromString(data) for _term, data in self.committed)
        run = [each for each in commands if each.HasField("fragment")][-count:]  # other commits may be in between
        assert [each.fragment.number for each in run] == list(range(count))
        return join_parts([*(each.fragment.transaction for each in run), command.commit.transaction])

    @rule(number=who, count=st.sampled_from([1, 1, 2, 9]))
    def run_deferred_work(self, number: int, count: int) -> None:
        """Run deferred work, as the service does in later loop iterations."""
        coordinator = self.nodes[number].coordinator
        for _ in range(count):
            coordinator.advance(self.now)

    @rule(
        several=st.lists(specs, min_size=3, max_size=5), steps=st.lists(st.integers(0, 3), min_size=5, max_size=5)
    )
    def check_while_others_commit(self, several: list[Any], steps: list[int]) -> None:
        """On the leader, apply commits between the slices of a vote's conflict check."""
        self.commit_and_apply(9)
        leader = self.nodes.index(self.leader)
        for (_at, writes, checks, _given, then, _to), count in zip(several, steps, strict=False):
            self.transact(8, writes, checks, None, "commit" if then == "commit" else "vote", 8)
            self.run_deferred_work(leader, count)
            if count == 0:
                self.commit_and_apply(9)
        self.run_deferred_work(leader, 20)
        for txn in [each for each in self.txns.values() if each.state == "voted" and each.voted_at is self.leader]:
            self._send_request(txn, self.leader, "finish", 1)
        self.commit_and_apply(9)


def test_large_commits_across_leader_changes() -> None:
    explore(LargeCommitMachine, 50, steps=50)
