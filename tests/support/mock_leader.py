"""A mock leader: a real engine behind an in-memory log, without Raft, disks or peers."""

from __future__ import annotations

from collections.abc import Sequence

from raftstorage.node.engine.types import ApplyResult
from raftstorage.node.raft.types import Entry, EntryKind, NotLeader
from raftstorage.node.replica.admission import Amount
from raftstorage.node.replica.state import Listeners
from raftstorage.node.replica.vote_drain import VoteDrain

from tests.support.engines import MemoryEngine


class MockLeader(Listeners):
    """A mock of the driver's `ReplicatedLog`. Proposed entries stay in `log` until the test calls `apply`.

    Pass it to the component under test, and add the component's callbacks to `on_proposed` and `on_applied`.
    """

    #: While this is false, proposals raise NotLeader. No listener is notified of a change.
    leads = True
    is_handing_over = False

    def __init__(self, engine: MemoryEngine | None = None) -> None:
        super().__init__()
        self.engine = engine or MemoryEngine()
        self.databases = self.engine.databases
        self.term = 1
        self.vote_drain = VoteDrain()
        self.log: list[Entry] = []

    @property
    def applied_index(self) -> int:
        return self.databases.applied_index

    @property
    def last_index(self) -> int:
        return self.applied_index + len(self.log)

    @property
    def backlog(self) -> Amount:
        return Amount(len(self.log), sum(len(entry.data) for entry in self.log))

    def propose(self, data: bytes) -> int:
        return self.propose_many([data])

    def propose_many(self, data: Sequence[bytes]) -> int:
        if not self.leads:
            raise NotLeader("the mock leader does not lead")
        first = self.last_index + 1
        for command in data:
            self.append(command)
        for listener in self.on_proposed:
            listener(first, data)
        return first

    def append(self, data: bytes, kind: EntryKind = EntryKind.COMMAND) -> None:
        """Append an entry without a proposal, as Raft itself or another leader does."""
        self.log.append(Entry(self.term, self.last_index + 1, kind, data))

    def overwrite_log(self) -> None:
        """Replace the unapplied entries with those of the next term's leader, which have the same content."""
        self.term += 1
        self.log = [Entry(self.term, entry.index, entry.kind, entry.data) for entry in self.log]

    def apply(self, max_entries: int | None = None) -> list[tuple[Entry, ApplyResult]]:
        """Apply the log, or its first `max_entries` entries. Notify the listeners once, and return the results."""
        entries = self.log[:max_entries]
        self.log = self.log[len(entries) :]
        applied = [(entry, self.engine.apply(entry)) for entry in entries]
        self.notify_applied(applied)
        return applied
