"""Applies committed entries in short time slices, so that a long backlog does not block the event loop."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress

from google.protobuf.message import DecodeError
from raftstorage.node.engine.addressing import is_catalog_entry
from raftstorage.node.engine.databases import Databases
from raftstorage.node.engine.types import ApplyResult
from raftstorage.node.raft.types import Entry, EntryKind
from raftstorage.proto import storage_pb2 as pb

#: Length of a time slice; no further entry is started once it has passed. One entry takes a few milliseconds at
#: most.
SLICE_SECONDS = 0.005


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
    """Queues committed entries and applies them to the databases. `clock` returns monotonic seconds."""

    def __init__(self, databases: Databases, clock: Callable[[], float]) -> None:
        self._databases = databases
        self._clock = clock
        self._remaining: deque[Entry] = deque()
        self._pause_count = 0
        #: True if no entries remain from earlier slices and applying is not paused. Only then may the driver take
        #: more committed entries from the Raft core.
        self.ready = True

    @property
    def may_write(self) -> bool:
        """Whether applying is not paused and a write to the engine would not stall."""
        return not self._pause_count and not self._databases.shared.store.is_write_stalled

    def apply_slice(self, entries: Sequence[Entry]) -> list[tuple[Entry, ApplyResult]]:
        """Queue `entries`, apply as many queued entries as fit into one time slice, and return their outcomes.

        Nothing is applied while applying is paused or the engine is congested. The caller must then try again
        later.

        A catalog entry gets a slice of its own. The listeners of a database have then seen all its results before
        it is dropped, and the listeners of a new database are registered before its first entry.
        """
        databases, remaining, begin = self._databases, self._remaining, self._clock()
        remaining += entries
        applied: list[tuple[Entry, ApplyResult]] = []
        while remaining and self.may_write:
            changes_catalog = is_catalog_entry(remaining[0])
            if changes_catalog and applied:
                break
            entry = remaining.popleft()
            applied.append((entry, databases.stage(entry)))
            if changes_catalog or self._clock() - begin > SLICE_SECONDS:
                break
        databases.batch.write()
        self.ready = not remaining and not self._pause_count
        return applied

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
        self._update_ready()
