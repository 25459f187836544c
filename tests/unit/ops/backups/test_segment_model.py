"""Merges, shortcuts and prunes against a model of the database's states. The backups have no database."""

from dataclasses import replace
from datetime import UTC, datetime
from itertools import pairwise
from unittest.mock import Mock

import pytest
from raftstorage.client.backup import external_sort
from raftstorage.client.backup.archive import Archive
from raftstorage.client.backup.segment import PackEvent, Revision
from raftstorage.client.backup.stores import DirectoryStore, Missing, Refused
from raftstorage.ops.backups import compaction, prune
from raftstorage.ops.backups.prune import Retention
from raftstorage.proto.tids import Z64, next_tid, timestamp_tid

from tests.unit.ops.backups.mocks import DAY, attempt
from tests.unit.ops.backups.segments import make_archive, tid, update_manifest, write_items

MONDAY_NOON = datetime(2020, 1, 6, 12, tzinfo=UTC).timestamp()
OIDS = [tid(number) for number in range(1, 7)]


def day_tid(day):
    return timestamp_tid(MONDAY_NOON + day * DAY)


def read_state(archive, point):
    state = {}
    for part in archive.manifest.restore_chain(point):
        items = archive.segment(part).items(next_tid(part.after), point)
        state |= {each.oid: each.data for each in items if type(each) is Revision}
    return {oid: data for oid, data in state.items() if data is not None}


def list_days(spans, days):
    return [day for day in days if any(first <= day_tid(day) <= last for first, last, *_ in spans)]


@pytest.mark.parametrize("min_segment_bytes", [0, 1 << 20])
@pytest.mark.parametrize("keep", [Retention(0, 2), Retention(3, 3), Retention(9, 1)])
def test_a_prune_keeps_exactly_the_states_of_its_rule(tmp_path, rng, monkeypatch, min_segment_bytes, keep):
    """There is one transaction a day, and a pack may collect objects just before it."""
    monkeypatch.setattr(compaction, "MIN_SEGMENT_BYTES", min_segment_bytes)
    monkeypatch.setattr(external_sort, "SORT_RUN_ENTRIES", 3)
    archive, items = Archive(DirectoryStore(tmp_path)), []
    live, stored, states, kept = {}, {}, [], []  # `stored` includes the collected objects
    for day in range(28):
        if garbage := [oid for oid in sorted(live) if oid != Z64 and rng.random() < 0.15]:
            items.append(PackEvent(day_tid(day - 1), True, garbage))
            live = {oid: data for oid, data in live.items() if oid not in garbage}
        changes = {oid: rng.choice((b"%d" % day, b"same", None)) for oid in rng.sample(OIDS, 2)} | {
            Z64: b"%d" % day
        }
        live, stored = ({k: v for k, v in (each | changes).items() if v} for each in (live, stored))
        items += [int.from_bytes(day_tid(day)), *map(Revision, changes, changes.values())]
        states.append((live, stored))
        kept.append(day)
        if day < 27 and rng.random() < 0.6:
            continue
        part = write_items(archive, int.from_bytes(archive.manifest.last), int.from_bytes(day_tid(day)), items)
        packed = max(archive.manifest.packed, day_tid(day - 1) if day and rng.random() < 0.3 else Z64)
        update_manifest(archive, parts=[*archive.manifest.parts, part], packed=packed)
        items = []
        compaction.compact(archive)
        if day < 27 and rng.random() < 0.5:
            continue
        sundays = [day - day % 7 - 1 - 7 * number for number in range(keep.weeks)]
        before, kept = kept, [each for each in kept if each >= day - keep.days or each in sundays]
        preview = prune.preview(archive, keep)
        prune.prune(archive, keep)
        assert list_days(archive.spans(), before) == list_days(preview.kept, before) == kept
        assert list_days(preview.dropped, before) == [each for each in before if each not in kept]
        for each in kept:
            state, (needed, allowed) = read_state(archive, archive.resolve_point(day_tid(each))), states[each]
            assert needed.items() <= state.items() <= (needed if each <= day - keep.days else allowed).items()
        assert prune.preview(archive, keep).max_written_bytes == 0
        manifest = archive.manifest
        prune.prune(archive, keep)
        assert archive.manifest == manifest


def list_ranges(archive):
    return [(part.after[-1], part.last[-1]) for part in archive.manifest.parts]


@pytest.mark.parametrize(
    ("sizes", "special", "expected"),
    [
        ((9000, 100, 100), {}, [0, 1, 3]),
        ((9000, 4000, 5000), {}, [0, 3]),
        ((9000, 4000, 3000), {}, [0, 1, 2, 3]),
        ((21000, 25000), {}, [0, 1, 2]),
        ((100, 100, 100), {"thinned": 0}, [0, 1, 3]),
        ((100, 100, 100), {"gap": 1}, [0, 1, 3]),
        ((100, 100, 100), {"lost": 0}, [0, 1, 3]),
    ],
)
def test_the_segments_that_are_merged(tmp_path, rng, monkeypatch, sizes, special, expected):
    monkeypatch.setattr(compaction, "MIN_SEGMENT_BYTES", 1000)
    monkeypatch.setattr(compaction, "MAX_MERGE_BYTES", 20000)
    archive, parts = Archive(DirectoryStore(tmp_path)), []
    for n, size in enumerate(sizes):
        items = [n + 1, Revision(Z64, rng.randbytes(size))]
        part = write_items(archive, n, n + 1, items, n + 1 if special.get("gap") == n else 0)
        parts.append(replace(part, thinned=special.get("thinned") == n))
    update_manifest(archive, parts=parts)
    if "lost" in special:
        archive.store.remove(parts[special["lost"]].name)
    archive = Archive(archive.store)
    assert attempt(compaction.compact, archive) is (Missing if "lost" in special else None)
    assert list_ranges(archive) == list(pairwise(expected))


def test_a_merge_keeps_the_boundary_at_which_another_chain_starts(tmp_path):
    archive = make_archive(tmp_path, 1, 1, 1)
    branch = replace(write_items(archive, 1, 2, [2, Revision(Z64, b"root")]), size=1 << 20)
    update_manifest(archive, parts=[*archive.manifest.parts, branch])
    compaction.compact(archive)
    assert list_ranges(archive) == [(0, 1), (1, 2), (1, 3)]


@pytest.mark.parametrize(("segments", "expected"), [(0, None), (1, None), (2, Refused)])
def test_a_store_that_refuses_writes_fails_only_a_merge_of_several_segments(tmp_path, segments, expected):
    archive = make_archive(tmp_path, *[1] * segments, packed=tid(1))
    archive.store.open_writer = Mock(side_effect=Refused("it is read-only"))
    assert attempt(compaction.compact, archive) is expected


@pytest.mark.parametrize(
    ("packed", "was_packed", "is_written"),
    [(0, True, False), (4, True, False), (5, True, True), (5, False, False)],
)
def test_a_shortcut_is_written_once_if_most_records_are_packed(tmp_path, packed, was_packed, is_written):
    archive = make_archive(tmp_path, 6, packed=tid(packed))
    for _ in range(2):
        compaction.compact(archive, was_packed=was_packed)
    found = [(part.records, part.restorable_from) for part in archive.manifest.parts]
    assert found == [(6, Z64)] + [(2, tid(5))] * is_written
