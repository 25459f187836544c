"""A core with its disk and its state machine."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass

from raftstorage.node.raft.core import RaftCore
from raftstorage.node.raft.membership import Membership
from raftstorage.node.raft.types import (
    Config,
    Entry,
    EntryKind,
    FetchSnapshot,
    HardState,
    Persist,
    RandomSource,
    ReadState,
    Role,
)

from tests.support.memory_log import MemoryLog

ALL = 1 << 40


@dataclass(frozen=True)
class Snapshot:
    """A snapshot of the test state machine, which is the list of applied entries."""

    applied: tuple[Entry, ...]
    membership: Membership

    @property
    def index(self) -> int:
        return len(self.applied)

    @property
    def term(self) -> int:
        return self.applied[-1].term


@dataclass(frozen=True)
class Before:
    """The applied state from before a snapshot at `index`, kept while the snapshot's write is in flight."""

    index: int
    applied: list[Entry]


class Node:
    """A test node. `applied` is its state machine, which survives crashes. `initial` is its first membership."""

    def __init__(self, config: Config, log: MemoryLog, random: RandomSource, initial: Membership) -> None:
        self.config = config
        self.disk = log
        self.random = random
        self.initial = initial
        self.applied: list[Entry] = []
        self.writes: deque[Persist] = deque()
        self.installing: list[Before] = []
        self.fetch: FetchSnapshot | None = None
        self.reads: list[ReadState] = []
        self.reads_lost: list[int] = []
        self.up = True
        self.start()

    def start(self) -> None:
        self.core = RaftCore(
            self.config, self.disk, self.disk.hard_state, len(self.applied), self.random, self.state_membership()
        )
        self.known_commit = self.core.commit_index
        self.known_last = self.core.last_index
        self.led_in = 0
        self.complete = 0  # number of committed entries verified to be in its log while it leads
        self.up = True

    def crash(self) -> None:
        """Discard the core and all writes that are not durable."""
        self.up = False
        self.writes.clear()
        self.fetch = None
        if self.installing:
            self.applied = self.installing[0].applied
            self.installing.clear()

    def state_membership(self) -> Membership:
        return membership_in(self.applied) or self.initial

    def snapshot(self) -> Snapshot:
        return Snapshot(tuple(self.applied), self.state_membership())

    def log(self) -> list[Entry]:
        """Return all entries that are not compacted, durable or not."""
        return list(self.core.log.entries(self.core.log.base + 1, self.core.last_index + 1, ALL, ALL))

    def membership_up_to(self, index: int) -> Membership:
        """Return the membership as of `index`, computed from the log independently of the core."""
        base = self.core.log.base
        found = membership_in(self.log()[: max(0, index - base)])
        return found or membership_in(self.applied[:base]) or self.initial

    @property
    def leads(self) -> bool:
        return self.up and self.core.role is Role.LEADER


def membership_in(entries: list[Entry]) -> Membership | None:
    """Return the last membership among the entries."""
    for entry in reversed(entries):
        if entry.kind is EntryKind.MEMBERSHIP:
            return Membership.decode(entry.data)
    return None


def empty_disk() -> MemoryLog:
    return MemoryLog([], HardState())
