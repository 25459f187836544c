"""Planning of a prune: which segments stay, which are rewritten, and which are dropped. Nothing is written here.

After a prune, a backup is a chain of thinned segments, one step per retained point in time, followed by the
complete history since the cutoff. Segments can overlap, because `compaction.compact` adds shortcuts for restores.
The plan therefore reasons about ranges of restorable tids, and never assumes that there is a single chain.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import NamedTuple

from raftstorage.client.backup.archive import Archive
from raftstorage.client.backup.manifest import Manifest, SegmentInfo
from raftstorage.ops.backups.compaction import Slice
from raftstorage.proto.tids import Z64


class Step(NamedTuple):
    """The changes from one retained point in time to the next.

    `point` is the last transaction in `slices`. If `is_thinned` is set, the step is a single segment that needs no
    rewrite.
    """

    slices: Sequence[Slice]
    point: bytes
    is_thinned: bool


class Plan(NamedTuple):
    """What a prune does.

    Attributes:
        steps: One for each retained point in time, oldest first. The last one ends at the cutoff.
        tails: The recent part of each segment that reaches across the cutoff.
        kept: Segments that stay unchanged.
        required: Inclusive ranges of tids that must be restorable afterwards.
    """

    steps: Sequence[Step]
    tails: Sequence[Slice]
    kept: Sequence[SegmentInfo]
    required: Sequence[tuple[bytes, bytes]]

    @property
    def rewritten(self) -> list[Slice]:
        """The slices that are copied into new segments."""
        return [*(each for step in self.steps if not step.is_thinned for each in step.slices), *self.tails]


def plan_prune(archive: Archive, limit: bytes, period_ends: Iterable[bytes]) -> Plan:
    """Plan to keep every point in time from `limit` on, and the last one up to each of `period_ends`."""
    manifest = archive.manifest
    oldest_recent = archive.latest_state(limit)
    required = [(max(first, oldest_recent), last) for first, last in manifest.ranges() if last >= oldest_recent]
    cutoff_point = archive.last_transaction(oldest_recent)
    if cutoff_point == Z64:  # nothing is older than the limit
        return Plan([], [], manifest.parts, required)

    # A step extends to the end of its period, so that a restore accepts any time after the period's last commit.
    ends: dict[bytes, bytes] = {}
    for state_tid in sorted(set(map(archive.latest_state, period_ends))):
        point = archive.last_transaction(state_tid) if state_tid < oldest_recent else Z64
        if point != Z64:
            required.append((point, point))
            ends[point] = state_tid
    # The cutoff is a segment boundary or a transaction, so that it moves only when a transaction expires.
    final = manifest.restore_chain(oldest_recent)[-1]
    cutoff = final.last if final.last == oldest_recent or final.thinned else max(cutoff_point, final.after)
    ends[cutoff_point] = cutoff

    steps: list[Step] = []
    for point, end in sorted(ends.items()):
        begin = steps[-1].slices[-1].last if steps else Z64
        slices = _choose_slices(manifest, begin, end, max(end, oldest_recent) if end == cutoff else end)
        part = slices[0].part
        is_thinned = slices == [Slice.of(part)] and part.thinned and part.restorable_from == point
        steps.append(Step(slices, point, is_thinned))

    tails, recent = _plan_recent(manifest, steps, oldest_recent, required)
    reused = [step.slices[0].part for step in steps if step.is_thinned]
    return Plan(steps, tails, list(dict.fromkeys([*reused, *recent])), required)


def _choose_slices(manifest: Manifest, begin: bytes, end: bytes, restorable_tid: bytes) -> list[Slice]:
    """Cover the tids after `begin` up to `end` with segments that can restore `restorable_tid`.

    Where segments overlap, the one with the most history wins: a shortcut omits deletion records.
    """
    slices = []
    while begin < end:
        part = min(
            (
                part
                for part in manifest.parts
                if part.after <= begin < part.last and part.restorable_from <= restorable_tid
            ),
            key=lambda part: (not part.thinned, max(part.restorable_from, begin), part.after != begin, part.size),
        )
        slices.append(Slice(part, begin, min(part.last, end)))
        begin = slices[-1].last
    return slices


def _plan_recent(
    manifest: Manifest, steps: Sequence[Step], oldest_recent: bytes, required: Sequence[tuple[bytes, bytes]]
) -> tuple[list[Slice], list[SegmentInfo]]:
    """Return the tails to write and the segments to keep for the history after the last step."""
    cutoff = steps[-1].slices[-1].last
    kept = [part for part in manifest.parts if part.after >= cutoff]
    crossing: list[SegmentInfo] = []
    first_tids = dict(manifest.restorable_parts())
    for part in manifest.without_segments(()).parts:
        if part.after < cutoff < part.last:
            if first_tids.get(part, part.restorable_from) <= oldest_recent:
                crossing.append(part)
            else:  # the segment is a shortcut to a recent point in time
                kept += [*manifest.base_chain(part.after), part]

    def outcome(tails: Iterable[SegmentInfo]) -> Manifest:
        planned = [
            replace(
                step.slices[0].part,
                after=step.slices[0].after,
                last=step.slices[-1].last,
                restorable_from=step.point,
            )
            for step in steps
        ]
        planned += (replace(part, after=cutoff, restorable_from=Z64) for part in tails)
        return replace(manifest, parts=[*planned, *kept]).without_segments(())

    # Overlapping segments hold the same recent transactions, and one copy is enough.
    for part in sorted(crossing, key=lambda part: part.size, reverse=True):
        others = [each for each in crossing if each != part]
        if outcome(others).can_restore(required):
            crossing = others
    reachable = set(outcome(crossing).parts)
    return [Slice(part, cutoff, part.last) for part in crossing], [part for part in kept if part in reachable]
