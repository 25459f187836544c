"""A mock replica, for property tests with several nodes."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from raftstorage.node.raft.types import Entry, EntryKind, NotLeader
from raftstorage.node.transactions.coordinator import Coordinator
from raftstorage.node.transactions.pending import CoordinatorLimits

from tests.support.fuzzing import Reply

LEASE = 30.0


class MockReplica:
    """A coordinator with its engine and a log of (term, data), which other nodes may truncate.

    Unlike `MockLeader`, it keeps its whole log for elections, and applies the entries that the cluster committed,
    which may differ from its own.
    """

    def __init__(self, world: Any, limits: CoordinatorLimits) -> None:
        self.world = world
        self.engine = world.engine()
        self.log: list[tuple[int, bytes]] = []
        self.open: list[Reply] = []
        self.term = self.begins = 0
        self.leads = self.ready = self.busy = False
        self.coordinator = Coordinator(
            self.engine,
            self,
            lambda: world.wall,
            LEASE,
            limits,
        )

    def propose(self, data: bytes) -> int:
        return self.propose_many([data])

    def propose_many(self, data: Sequence[bytes]) -> int:
        if not self.leads or self.busy:
            raise NotLeader("no")
        self.log += [(self.term, each) for each in data]
        return len(self.log) - len(data) + 1

    def step_down(self) -> None:
        self.leads = self.ready = False
        self.coordinator.on_leadership_lost()
        assert not self.open, "requests still wait although the node has lost leadership"

    def apply(self, count: int) -> None:
        """Apply entries as the driver does: listeners learn of lost leadership only after the entries are
        applied.
        """
        begin = self.engine.applied_index
        batch = self.world.committed[begin : begin + count]
        end = begin + len(batch)
        deposed = self.leads and self.log[begin:end] != batch
        if deposed:
            self.leads = False
        if self.log[:end] != self.world.committed[:end]:
            self.log = self.world.committed[:end]
        applied = []
        for index, (term, data) in enumerate(batch, begin + 1):
            kind = EntryKind.COMMAND if data else EntryKind.NOOP
            entry = Entry(term, index, kind, data)
            applied.append((entry, self.engine.apply(entry)))
        self.coordinator.on_applied(applied, self.world.now)
        if deposed:
            self.step_down()
        elif self.leads and not self.ready and end >= self.begins:
            self.ready = True
            self.coordinator.on_leader_ready()
