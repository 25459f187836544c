"""The core's view of the log: durable entries from a LogReader, followed by an unstable in-memory tail.

This module also tracks the membership in effect, which is the latest membership in the log, whether or not it is
committed (Raft paper, section 6; thesis 4.1).
"""

from __future__ import annotations

from bisect import bisect_right
from collections import deque
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from raftstorage.node.raft.membership import Membership
from raftstorage.node.raft.types import Entry, EntryKind, LogReader, RaftInvariantError, SnapshotBase


@dataclass(slots=True)
class _Write:
    """A write in flight.

    `last` is the last index that the write makes durable, or 0. `base` is set if the write installs a snapshot.
    """

    ticket: int
    last: int
    base: SnapshotBase | None = None


class RaftLog:
    """The Raft log. Entries up to `stable` are durable and come from the reader; later entries are in memory.

    Each write in flight is recorded with the last index that it makes durable. Truncating the log lowers that
    index. Otherwise the completion of an old write would mark newer entries at the same indexes as durable. (This
    is an ABA problem: even identical entries may be overwritten by a write in between.)

    The base of an installed snapshot takes effect immediately, and becomes durable when its write completes. Until
    then the tail starts after the base, and `stable` stays below the base unless the reader already had that
    entry.
    """

    def __init__(self, reader: LogReader) -> None:
        self._reader = reader
        self._tail: list[Entry] = []
        self._tail_base = reader.last_index()  # index of the entry just before the tail
        self._tail_base_term = reader.term(self._tail_base)
        self.last_index = self._tail_base
        self._unwritten = self._tail_base + 1  # first index that has not been submitted for writing
        self._writes: deque[_Write] = deque()
        self._restoring: SnapshotBase | None = None  # snapshot base that is not durable yet
        self._base_unwritten = False
        #: Whether any entries or a snapshot base have yet to be submitted for writing.
        self.has_unwritten = False
        self.stable = self._tail_base

    @property
    def base(self) -> int:
        """The index of the last compacted entry, or 0 if the log was never compacted. Its term is still known."""
        if self._restoring is not None:
            return self._restoring.index
        return self._reader.first_index() - 1

    def is_compacted(self, index: int) -> bool:
        """Return whether the entry at `index` has been compacted."""
        return index <= self._tail_base and index <= self.base

    @property
    def last_term(self) -> int:
        return self.term(self.last_index)

    @property
    def last_submitted(self) -> int:
        """The index of the last entry that was submitted for writing."""
        return self._unwritten - 1

    @property
    def is_restoring(self) -> bool:
        """Whether a snapshot was installed and its base is not durable yet."""
        return self._restoring is not None

    def term(self, index: int) -> int:
        """Return the term of the entry or base at `index`, or 0 for index 0.

        Raises IndexError if it is unknown.
        """
        if index == 0:
            return 0
        if index > self._tail_base:
            return self._tail[index - self._tail_base - 1].term
        if index == self._tail_base:
            return self._tail_base_term
        if self._restoring is not None and index <= self._restoring.index:
            if index < self._restoring.index:
                raise IndexError(index)
            return self._restoring.term
        return self._reader.term(index)

    def matches(self, index: int, term: int) -> bool:
        """Return whether the entry or base at `index` exists and has the given term."""
        if index > self.last_index or (0 < index < self._tail_base and index < self.base):
            return False
        return self.term(index) == term

    def append(self, entries: Sequence[Entry]) -> None:
        """Append consecutive entries to the unstable tail."""
        self._tail.extend(entries)
        self.last_index += len(entries)
        self.has_unwritten = True

    def truncate(self, index: int, commit: int) -> None:
        """Discard the entries from `index` on. Raises RaftInvariantError if `index` is at or below `commit`."""
        if index <= commit:
            raise RaftInvariantError(
                f"cannot truncate the log at committed entry {index}: the commit index is {commit}"
            )
        if index > self._tail_base:
            del self._tail[index - self._tail_base - 1 :]
        else:
            self._tail.clear()
            self._tail_base_term = self.term(index - 1)
            self.stable = self._tail_base = index - 1
        self.last_index = index - 1
        self._unwritten = min(self._unwritten, index)
        self.has_unwritten = self._unwritten < index or self._base_unwritten
        for write in self._writes:
            write.last = min(write.last, index - 1)

    def restore(self, base: SnapshotBase) -> None:
        """Make the log start after the snapshot `base`, which must be above the commit index.

        If the log contains the snapshot's last entry, later entries are kept. Otherwise all entries are discarded.
        """
        index = base.index
        if not self.matches(index, base.term):
            self._tail.clear()
            self._tail_base = self.last_index = index
            self._tail_base_term = base.term
            self.stable = min(self.stable, index - 1)
            self._unwritten = index + 1
            for write in self._writes:
                write.last = 0
        elif index > self._tail_base:
            # Writes in flight still make their part of the retained suffix durable. Entries up to the base no
            # longer need to be written.
            del self._tail[: index - self._tail_base]
            self._tail_base = index
            self._tail_base_term = base.term
            self._unwritten = max(self._unwritten, index + 1)
        self._restoring = base
        self._base_unwritten = self.has_unwritten = True

    def take_base(self) -> SnapshotBase | None:
        """Return the snapshot base that has yet to be written, if any. Call this before `take_unwritten`."""
        return self._restoring if self._base_unwritten else None

    def take_unwritten(self, ticket: int) -> tuple[Entry, ...]:
        """Return the entries that have yet to be written.

        The entries, and any new snapshot base, are assigned to the write with the number `ticket`.
        """
        # Only the tail can hold unwritten entries: everything before it is durable.
        entries = tuple(self._tail[self._unwritten - self._tail_base - 1 :])
        self._unwritten = self.last_index + 1
        self._writes.append(_Write(ticket, self.last_index, self._restoring if self._base_unwritten else None))
        self._base_unwritten = self.has_unwritten = False
        return entries

    def unstable_entries_if_idle(self) -> Sequence[Entry]:
        """Return the entries that are not durable yet.

        Returns an empty sequence if a write or a snapshot installation is in progress.
        """
        return () if self._writes or self._restoring is not None else self._tail

    def mark_all_durable(self) -> None:
        """Record that the entries from `unstable_entries_if_idle` are now durable."""
        self._tail_base_term = self._tail[-1].term
        self._tail = []
        self._tail_base = self.stable = self.last_index
        self._unwritten = self.last_index + 1
        self.has_unwritten = False

    def append_durable(self, entry: Entry) -> None:
        """Append an entry that is already durable. All earlier entries must be durable too."""
        self._tail_base = self.stable = self.last_index = entry.index
        self._tail_base_term = entry.term
        self._unwritten = entry.index + 1

    def mark_durable(self, ticket: int) -> None:
        """Record that all writes up to and including `ticket` are durable."""
        while self._writes and self._writes[0].ticket <= ticket:
            write = self._writes.popleft()
            if write.base is not None and write.base is self._restoring:
                self._restoring = None
            if write.last > self._tail_base:
                self._tail_base_term = self.term(write.last)
                del self._tail[: write.last - self._tail_base]
                self._tail_base = write.last
            self.stable = max(self.stable, write.last)

    def entries(self, low: int, high: int, max_bytes: int, max_count: int) -> tuple[Entry, ...]:
        """Return entries with low <= index < high, limited by `max_bytes` and `max_count`.

        The first entry is returned even if it exceeds `max_bytes`.
        """
        high = min(high, self.last_index + 1, low + max_count)
        if low >= high:
            return ()
        tail_start = self._tail_base + 1
        found: list[Entry] = []
        if low < tail_start:
            if self._restoring is not None and low <= self._restoring.index:  # the reader checks its own base
                raise IndexError(low)
            if high <= tail_start:
                return tuple(self._reader.entries(low, high, max_bytes))
            found += self._reader.entries(low, tail_start, max_bytes)
            if low + len(found) < tail_start:
                return tuple(found)
        size = 0
        for entry in found:
            size += len(entry.data)
        for entry in self._tail[low + len(found) - tail_start : high - tail_start]:
            size += len(entry.data)
            if found and size > max_bytes:
                break
            found.append(entry)
        return tuple(found)

    def last_with_term_at_most(self, index: int, term: int) -> int:
        """Return the largest index <= `index` whose term is <= `term` (fast log backtracking, Raft paper 5.3).

        If there is no such entry, returns 0 or the index before the base, since earlier terms are no longer known.
        """
        low, index = self.base, min(index, self.last_index)
        # Terms never decrease along the log, so binary search works.
        return low + bisect_right(range(low, index + 1), term, key=self.term) - 1


class Configurations:
    """The committed membership, followed by the uncommitted memberships, which truncation can roll back.

    `index` is the index of the latest membership's entry. For a membership that came from the constructor or a
    snapshot, it is only an upper bound.
    """

    def __init__(self, membership: Membership, applied: int, log: RaftLog, page_bytes: int) -> None:
        """Start from `membership`, which is valid as of `applied`, and scan the rest of the log for changes.

        Raises RaftInvariantError if a membership entry cannot be decoded.
        """
        self._known = [(applied, membership)]
        low = applied + 1
        while low <= log.last_index:
            entries = log.entries(low, log.last_index + 1, page_bytes, 1024)
            self.append(entries)
            low += len(entries)

    @property
    def latest(self) -> Membership:
        return self._known[-1][1]

    @property
    def index(self) -> int:
        return self._known[-1][0]

    @property
    def committed(self) -> Membership:
        """The latest membership that this node knows to be committed."""
        return self._known[0][1]

    def can_campaign(self, node: int) -> bool:
        """Return whether `node` is a voter in the committed membership or in any later membership.

        A node that has appended its own removal, which is not committed yet, may have the only log that can win an
        election (thesis 4.2.2).
        """
        return any(membership.has_vote(node) for _, membership in self._known)

    def append(self, entries: Iterable[Entry]) -> bool:
        """Record the membership entries among `entries`, and return whether there were any.

        Raises RaftInvariantError if a membership entry cannot be decoded.
        """
        before = len(self._known)
        for entry in entries:
            if entry.kind is EntryKind.MEMBERSHIP:
                try:
                    self._known.append((entry.index, Membership.decode(entry.data)))
                except ValueError as error:
                    raise RaftInvariantError(f"cannot decode membership entry {entry.index}: {error}") from error
        return len(self._known) > before

    def truncate(self, index: int) -> bool:
        """Roll back the memberships from `index` on, and return whether there were any."""
        before = len(self._known)
        while len(self._known) > 1 and self._known[-1][0] >= index:
            self._known.pop()
        return len(self._known) < before

    def commit(self, index: int) -> bool:
        """Drop the memberships that are superseded once `index` is committed.

        Returns whether any membership was dropped.
        """
        before = len(self._known)
        while len(self._known) > 1 and self._known[1][0] <= index:
            del self._known[0]
        return len(self._known) < before

    def restore(self, index: int, membership: Membership, *, keep: bool) -> None:
        """Reset to a snapshot's membership as of `index`. If `keep` is true, later memberships are retained.

        A membership without members means that no entry up to `index` changed the initial membership.
        """
        if not membership.members:
            membership = self._known[0][1]
        later = [each for each in self._known if each[0] > index] if keep else []
        self._known = [(index, membership), *later]
