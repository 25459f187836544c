"""Applies committed entries in short time slices, so that a long backlog does not block the event loop."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress

from google.protobuf.message import DecodeError
from raftstorage.node.engine.addressing import is_catalog_entry
from raftstorage.node.engine.databases import Databases
from raftstorage.node.engine.prefetch import Prefetch, plan_entry
from raftstorage.node.engine.types import ApplyResult
from raftstorage.node.raft.types import Entry, EntryKind
from raftstorage.proto import storage_pb2 as pb


def describe_slice(applied: Sequence[tuple[Entry, ApplyResult]]) -> str:
    """Describe a slice for the log. If one entry was slow, it is the last, because it has used up the slice."""
    entry = applied[-1][0]
    kind = entry.kind.name.lower()
    if entry.kind is EntryKind.COMMAND:
        with suppress(DecodeError):
            kind = pb.Command.FromString(entry.data).WhichOneof("kind") or kind
    earlier = f" and {len(applied) - 1} before it" if len(applied) > 1 else ""
    return f"applying log entry {entry.index} ({kind}){earlier}"


class Applier:
    """Queues committed entries and applies them to the databases."""

    def __init__(self, databases: Databases) -> None:
        self._databases = databases
        self._budget = databases.shared.time_budget
        self._prefetch: Prefetch | None = None  # for the first remaining entry
        self._remaining: deque[Entry] = deque()
        self._pause_count = 0
        #: True if no entries remain from earlier slices and applying is not paused. Only then may the driver take
        #: more committed entries from the Raft core.
        self.ready = True

    @property
    def may_write(self) -> bool:
        """Whether applying is not paused and a write to the engine would not stall."""
        return not self._pause_count and not self._databases.shared.store.is_write_stalled

    @property
    def is_waiting_for_time(self) -> bool:
        """Whether queued entries need only another time slice."""
        return bool(self._remaining) and self.may_write

    def apply_slice(self, entries: Sequence[Entry]) -> list[tuple[Entry, ApplyResult]]:
        """Queue `entries`, apply as many queued entries as fit into one time slice, and return their outcomes.

        Nothing is applied while applying is paused, the engine is congested, this loop iteration has no time left,
        or the first entry's keys are still being read. The caller must then try again later.

        A catalog entry gets a slice of its own. The listeners of a database have then seen all its results before
        it is dropped, and the listeners of a new database are registered before its first entry.
        """
        self._remaining += entries
        lane = self._budget.applying
        applied = lane.run(self._apply_remaining) if lane.is_open else []
        self._update_ready()
        return applied

    def _apply_remaining(self) -> list[tuple[Entry, ApplyResult]]:
        databases, remaining = self._databases, self._remaining
        applied: list[tuple[Entry, ApplyResult]] = []
        while remaining and self.may_write:
            changes_catalog = is_catalog_entry(remaining[0])
            if (changes_catalog and applied) or not self._advance_prefetch():
                break
            entry = remaining.popleft()
            applied.append((entry, databases.stage(entry)))
            if changes_catalog or (remaining and self._budget.is_spent()):
                break
        databases.batch.write()
        return applied

    def _advance_prefetch(self) -> bool:
        """Read keys of the first remaining entry, and return whether the entry can be staged."""
        if self._prefetch is None:
            if not (steps := plan_entry(self._databases, self._remaining[0])):
                return True
            self._prefetch = Prefetch(self._budget, steps)
        if self._prefetch.advance():
            self._prefetch = None
        return self._prefetch is None

    def _update_ready(self) -> None:
        self.ready = not self._remaining and not self._pause_count

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Apply no entries inside the block."""
        self._pause_count += 1
        self._update_ready()
        try:
            yield
        finally:
            self._pause_count -= 1
            self._update_ready()

    def discard_remaining(self) -> None:
        """Discard the queued entries, because an installed snapshot already includes them."""
        self._remaining.clear()
        self._prefetch = None
        self._update_ready()
