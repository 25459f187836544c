"""The time from which a prune counts back, and the revisions that it keeps. The backups have no database."""

import errno
import os
from dataclasses import replace
from unittest.mock import Mock

import pytest
from raftstorage.client.backup.archive import Archive
from raftstorage.client.backup.manifest import blob_name
from raftstorage.client.backup.segment import OidList, PackEvent, Revision, TransactionHeader
from raftstorage.client.backup.stores import BackupError, Corrupt, DirectoryStore
from raftstorage.ops.backups import prune
from raftstorage.ops.backups.compaction import Slice, collected_objects, thin_items
from raftstorage.proto.tids import MAX_CLOCK_SKEW_SECONDS, Z64, timestamp_tid

from tests.unit.ops.backups.mocks import DAY, NOW, attempt
from tests.unit.ops.backups.segments import (
    add_segment,
    make_archive,
    store_blob,
    tid,
    update_manifest,
    write_items,
)

CLOCKS = ["database", "local", "trusted at the latest run", "trusted by the node", "store"]
REAL_TIME, WRONG_TIME = 1.0e9, 1.5e9


@pytest.mark.parametrize("right_clock", CLOCKS)
def test_one_right_clock_keeps_all_others_from_expiring_history(tmp_path, monkeypatch, right_clock):
    database, local, recorded, trusted, store = (
        REAL_TIME if each == right_clock else WRONG_TIME for each in CLOCKS
    )
    add_segment(archive := Archive(DirectoryStore(tmp_path)), [[Revision(Z64, b"root")]])
    archive.publish(lambda old: replace(old, database_time=database, trusted_time=recorded))
    os.utime(tmp_path / archive.manifest.file_name, (0, store - MAX_CLOCK_SKEW_SECONDS))
    monkeypatch.setattr(prune, "limit_time", lambda now: min(now, trusted))  # mocks a job that a node has started
    assert prune.preview(archive, prune.Retention(days=1), local).reference_time == REAL_TIME


@pytest.mark.parametrize(
    ("earlier", "records", "kept"),
    [
        pytest.param([], [b"a", b"b", b"c"], [1, 2], id="a replaced revision goes, and a later one stays"),
        pytest.param([], [b"a", None, b"c"], [2], id="a deletion goes with its object"),
        pytest.param([b"a"], [b"b", None, b"c"], [1, 2], id="a deletion hides an earlier segment's object"),
        pytest.param([b"a"], [None, b"b", None], [1, 2], id="an object that was stored again stays"),
    ],
)
def test_the_revisions_that_a_thinned_segment_keeps_in_their_transactions(tmp_path, earlier, records, kept):
    """A transaction that writes the root follows each record. The prune keeps the second of those."""
    archive, oid = Archive(DirectoryStore(tmp_path)), (1).to_bytes(8)
    for segment in filter(None, (earlier, records)):
        add_segment(
            archive, [[each] for data in segment for each in (Revision(oid, data), Revision(Z64, b"root"))]
        )
    *before, part = archive.manifest.parts
    tids = [each.tid for each in archive.segment(part).read_all() if type(each) is TransactionHeader]
    found = {}
    for item in thin_items(archive, [Slice.of(part)], tids[3], before):
        if type(item) is TransactionHeader:
            tid = item.tid
        elif item.oid == oid:
            found[tid] = item.data
    assert found == {tids[2 * number]: records[number] for number in kept}


OID = (1).to_bytes(8)
ROOT, OBJECT, DELETION = Revision(Z64, b"root"), Revision(OID, b"object"), Revision(OID, None)
GARBAGE, PACK_END = PackEvent(tid(1), True, OidList(OID)), PackEvent(tid(1), False, OidList(b""))


@pytest.mark.parametrize(
    ("earlier", "items", "expected"),
    [
        pytest.param(OBJECT, [2, ROOT, GARBAGE, 3, ROOT, 4], [3, ROOT, DELETION, 4], id="garbage is deleted"),
        pytest.param(DELETION, [GARBAGE, 3, ROOT], [3, ROOT], id="nothing is deleted twice"),
        pytest.param(OBJECT, [GARBAGE], [GARBAGE], id="a deletion needs a transaction"),
        pytest.param(
            OBJECT,
            [3, PACK_END, GARBAGE, GARBAGE, PACK_END, 4],
            [3, PACK_END, GARBAGE, PACK_END, 4],
            id="each later pack keeps its end",
        ),
    ],
)
def test_what_thinning_to_the_third_transaction_makes_of_packs(tmp_path, earlier, items, expected):
    archive = make_archive(tmp_path)
    first, second = write_items(archive, 0, 1, [1, ROOT, earlier]), write_items(archive, 1, 4, items)
    update_manifest(archive, parts=[first, second])
    found = thin_items(archive, [Slice.of(second)], tid(3), [first])
    assert [each.tid[-1] if type(each) is TransactionHeader else each for each in found] == expected


@pytest.mark.parametrize("is_included", [False, True])
def test_a_pack_after_the_last_transaction_can_be_ignored(tmp_path, is_included):
    """An in-place restore ignores that pack, so that it brings back what the pack has collected."""
    archive = make_archive(tmp_path)
    update_manifest(archive, parts=[part := write_items(archive, 0, 1, [1, ROOT, OBJECT, GARBAGE])])
    found = collected_objects(archive, [Slice.of(part)], tid(1), includes_final_packs=is_included)
    assert list(found) == [(OID, tid(1))] * is_included


def write_roots(archive, after, last, numbers, restorable_from=0, is_thinned=False):
    """Write an unpublished segment in which the transactions with the tids `numbers` store the root."""
    items = [each for number in numbers for each in (number, ROOT)]
    return replace(write_items(archive, after, last, items, restorable_from), thinned=is_thinned)


@pytest.mark.parametrize(
    ("segments", "expected"),
    [
        pytest.param([(0, 2, [1, 2]), (2, 4, [3, 4])], [[3], [4]], id="the limit begins a segment"),
        pytest.param([(0, 3, [1, 2]), (3, 4, [4])], [[2], [4]], id="the limit ends a segment"),
        pytest.param([(0, 4, [2], 2, True), (4, 5, [5])], [[2], [5]], id="the limit is in a thinned segment"),
        pytest.param([(0, 3, [1, 3], 3)], [[3]], id="a segment with a gap is thinned too"),
        pytest.param([(0, 3, [3], 3, True), (0, 2, [1, 2])], [[3]], id="nothing needs a rewrite"),
        pytest.param(
            [(0, 4, [4], 4, True), (0, 5, [1, 3, 4, 5])], [[3], [4], [4, 5]], id="a later thinned segment overlaps"
        ),
        pytest.param(
            [(0, 6, [1, 3, 4, 5, 6]), (0, 4, [1, 3, 4]), (4, 5, [5])], [[3], [4, 5, 6]], id="one copy is enough"
        ),
    ],
)
def test_the_revisions_in_each_segment_after_a_prune_to_the_third_tid(tmp_path, segments, expected):
    archive = make_archive(tmp_path)
    update_manifest(archive, parts=[write_roots(archive, *each) for each in segments])
    prune.prune(archive, prune.Retention(), keep_from=tid(3))
    indexes = (archive.segment(part).index_entries() for part in archive.manifest.parts)
    assert [[entry.tid[-1] for entry in index] for index in indexes] == expected


def days_ago(days):
    """Return a tid as a number. NOW is a Thursday evening, so its week began almost four days before."""
    return int.from_bytes(timestamp_tid(NOW - days * DAY))


def test_a_weekly_point_that_is_listed_under_a_later_tid_stays(tmp_path):
    archive, point, end, last = make_archive(tmp_path), days_ago(5), days_ago(3), days_ago(0)
    parts = [write_roots(archive, 0, end, [point], end, True), write_roots(archive, end, last, [last])]
    update_manifest(archive, parts=parts)
    prune.prune(archive, prune.Retention(weeks=1))
    assert archive.last_transaction(tid(point)) == tid(point)


def test_a_weekly_point_is_not_taken_from_a_segment_that_was_thinned_to_a_later_point(tmp_path):
    archive, point, last = make_archive(tmp_path), days_ago(5), days_ago(0)
    parts = [write_roots(archive, 0, last, [last], last, True), write_roots(archive, 0, last, [point, last])]
    update_manifest(archive, parts=parts)
    prune.prune(archive, prune.Retention(weeks=1))
    assert archive.last_transaction(tid(point)) == tid(point)


def test_a_rule_without_days_keeps_one_of_two_tids_with_the_same_float_time(tmp_path):
    archive, last = make_archive(tmp_path), days_ago(0) + 1
    update_manifest(archive, parts=[write_roots(archive, 0, last, [last - 1, last])])
    prune.prune(archive, prune.Retention())
    assert archive.spans() == [(tid(last), tid(last), False)]


@pytest.mark.parametrize(("corrupt", "expected"), [(12, None), (5, Corrupt), (0, Corrupt)])
def test_a_corrupt_blob_stops_a_prune_unless_the_dropped_points_have_it_too(tmp_path, corrupt, expected):
    """Each transaction adds a blob. The first prune keeps only the oldest blob in a thinned segment."""
    archive, items = make_archive(tmp_path), []
    blobs = {days: store_blob(archive, b"%02d" % days) for days in (12, 5, 0)}
    for days, blob in blobs.items():
        items += [days_ago(days), Revision(tid(days), b"file", blob=blob)]
    update_manifest(archive, parts=[write_items(archive, 0, days_ago(0), items)])
    prune.prune(archive, prune.Retention(days=10))
    (tmp_path / blob_name(blobs[corrupt].digest)).write_bytes(b"xx")
    assert attempt(prune.prune, archive, prune.Retention(weeks=1)) is expected


@pytest.mark.parametrize("fault", ["corrupt blob", "missing blob", "wrong checksum", "failing disk"])
def test_a_failed_prune_advises_moving_only_a_corrupt_blob(tmp_path, monkeypatch, fault):
    archive = make_archive(tmp_path)
    blob = store_blob(archive, b"blob")
    part = write_items(archive, 0, 2, [1, ROOT, 2, ROOT._replace(blob=blob)])
    update_manifest(archive, parts=[replace(part, sha256="0" * 64) if fault == "wrong checksum" else part])
    if fault == "corrupt blob":
        (tmp_path / blob_name(blob.digest)).write_bytes(b"xxxx")
    elif fault == "missing blob":
        archive.store.remove(blob_name(blob.digest))
    elif fault == "failing disk":
        monkeypatch.setattr(os, "fsync", Mock(side_effect=OSError(errno.EIO, "Input/output error")))
    advice = "Move that file away" if fault == "corrupt blob" else "A backup run repairs"
    with pytest.raises(BackupError, match=f"No point in time was dropped. {advice}"):
        prune.prune(archive, prune.Retention())
    assert archive.manifest.ranges() == [(tid(1), tid(2))]
