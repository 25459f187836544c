"""Gaps in the history of a database.

A restored transaction with the packed status comes from a source that lacks earlier revisions. A run of such
transactions is a gap. Reads inside a gap behave as after a pack to its end, but nothing is removed, and the
history before the gap stays readable.
"""

from __future__ import annotations

from bisect import bisect_left
from typing import NamedTuple

from raftstorage.node.engine.schema import seal, unseal
from raftstorage.node.engine.store.kv import Change
from raftstorage.proto.tids import next_tid

GAPS_KEY = b"gaps"
#: Beyond this number, the two oldest gaps are merged. That refuses more reads, and removes nothing.
MAX_GAPS = 1000


class Gap(NamedTuple):
    """The states at the tids `start` and `end` are complete, and the states between them are not."""

    start: bytes
    end: bytes


class Gaps(tuple[Gap, ...]):
    """The gaps of a database in tid order. Immutable, so any thread can read it."""

    @classmethod
    def from_sealed(cls, sealed: bytes | None) -> Gaps:
        value = b"" if sealed is None else unseal("meta", GAPS_KEY, sealed)
        return cls(Gap(value[at : at + 8], value[at + 8 : at + 16]) for at in range(0, len(value), 16))

    def as_change(self) -> Change:
        return "meta", GAPS_KEY, seal(b"".join(gap.start + gap.end for gap in self))

    def find(self, tid: bytes) -> Gap | None:
        """Return the gap with `start < tid <= end`, if there is one."""
        at = bisect_left(self, tid, key=lambda gap: gap.end)
        return self[at] if at < len(self) and self[at].start < tid else None

    def find_end(self, before: bytes) -> bytes:
        """Return the end of the gap that contains the snapshot before the given tid, or b""."""
        gap = self.find(before)
        return gap.end if gap is not None and before > next_tid(gap.start) else b""

    def with_transaction(self, previous: bytes, tid: bytes, packed_tid: bytes) -> Gaps:
        """Add a packed transaction that follows the tid `previous`, and drop the gaps that a pack has passed."""
        gaps = [gap for gap in self if gap.end > packed_tid]
        start = gaps.pop().start if gaps and gaps[-1].end == previous else previous
        gaps = [*(gap for gap in gaps if gap.start < gap.end), Gap(start, tid)]
        if len(gaps) > MAX_GAPS:
            gaps[:2] = [Gap(gaps[0].start, gaps[1].end)]
        return Gaps(gaps)

    def is_open_at(self, tid: bytes) -> bool:
        """Return whether the latest gap ends at `tid`, and has not been closed."""
        return bool(self) and self[-1].start < self[-1].end == tid

    def closed_at(self, tid: bytes) -> Gaps:
        """Keep the state at `tid` readable, by adding an empty gap for the next packed transaction to extend."""
        return Gaps((*self, Gap(tid, tid)))
