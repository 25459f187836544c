"""How an `Archive` finds its latest manifest, and which state a time selects. The backups have no database."""

import os
from contextlib import nullcontext
from dataclasses import replace
from datetime import UTC, datetime
from unittest.mock import Mock

import pytest
from raftstorage.client.backup import archive as archive_module
from raftstorage.client.backup.archive import (
    MAX_STALE_LISTINGS,
    Archive,
    NotEmpty,
    may_have_reused_number,
    parse_point,
    try_create,
)
from raftstorage.client.backup.manifest import MANIFEST, Manifest, NoSuchMoment, manifest_name
from raftstorage.client.backup.segment import Revision
from raftstorage.client.backup.store_clock import list_store_periods, measure_store_lag
from raftstorage.client.backup.stores import BackupError, DirectoryStore, Missing, Unavailable
from raftstorage.ops.backups.single import describe_restored, list_points, open_archive
from raftstorage.ops.output.errors import CommandError
from raftstorage.proto.periods import UNKNOWN_ERROR, WrongPeriod, refuse_doubt
from raftstorage.proto.tids import Z64, format_tid_time, timestamp_tid

from tests.unit.ops.backups.mocks import NOW, MockClock, attempt
from tests.unit.ops.backups.segments import make_archive, store_blob, tid, update_manifest, write_items

pytestmark = pytest.mark.usefixtures("ignore_earlier_threads")


def at(seconds):
    return timestamp_tid(NOW + seconds)


def make_timed_archive(path, *segments, **fields):
    """Each segment is given as the seconds after NOW of its transactions, its end, and the end of its gap."""
    archive, parts, after = make_archive(path), [], 0
    for times, last, gap in segments:
        items = [each for time in times for each in (int.from_bytes(at(time)), Revision(Z64, b"root"))]
        parts.append(
            write_items(archive, after, after := int.from_bytes(at(last)), items, gap and int.from_bytes(at(gap)))
        )
    update_manifest(archive, parts=parts, **fields)
    return archive


@pytest.mark.parametrize(
    ("method", "is_bucket", "after", "is_found", "is_listed"),
    [
        ("refresh", False, 0, True, True),
        ("refresh", True, 0, False, False),
        ("refresh", True, 59, False, False),
        ("refresh", True, 60, True, False),
        ("refresh", True, 299, True, False),
        ("refresh", True, 300, True, True),
        ("refresh", True, -1, True, True),
        ("poll", False, 0, True, True),
        ("poll", True, 0, True, False),
        ("poll", True, 300, True, True),
    ],
)
def test_when_the_manifests_of_another_run_are_found(
    tmp_path, monkeypatch, method, is_bucket, after, is_found, is_listed
):
    clock, other = MockClock(monkeypatch, archive_module), make_archive(tmp_path)
    archive = Archive(store := DirectoryStore(tmp_path))
    update_manifest(other)
    update_manifest(other)
    store.can_be_unmounted, store.files, store.stream = (
        not is_bucket,
        Mock(wraps=store.files),
        Mock(wraps=store.stream),
    )
    clock.now += after
    getattr(archive, method)()
    assert (archive.manifest.number, store.files.called) == (3 if is_found else 1, is_listed)
    getattr(archive, method)()
    assert store.stream.call_count == (is_found if is_bucket else 2)


@pytest.mark.parametrize("method", ["refresh", "poll"])
def test_a_bucket_that_was_emptied_is_noticed_within_a_minute(tmp_path, monkeypatch, method):
    clock, archive = MockClock(monkeypatch, archive_module), make_archive(tmp_path)
    archive.store.can_be_unmounted = False
    archive.store.remove(archive.manifest.file_name)
    clock.now += 59
    getattr(archive, method)()
    clock.now += 1
    with pytest.raises(BackupError, match="has disappeared"):
        getattr(archive, method)()


@pytest.mark.parametrize(
    ("age", "numbers", "expected"),
    [
        (0, [2], False),
        (599, [2], False),
        (600, [2], True),
        (-1, [2, 1], True),
        (600, [1], False),
        (600, [], False),
    ],
)
def test_a_number_may_have_been_reused_only_after_a_long_pause(monkeypatch, age, numbers, expected):
    MockClock(monkeypatch, archive_module)
    assert may_have_reused_number(1, NOW - age, lambda: ((each, None) for each in numbers)) is expected


def test_only_its_contents_show_who_has_created_a_file(tmp_path):
    store = DirectoryStore(tmp_path)
    assert [try_create(store, "name", data) for data in (b"own", b"own", b"other")] == [True, True, False]
    store.stream = Mock(side_effect=Missing)
    assert try_create(store, "name", b"own") is False


def test_a_run_replaces_corrupt_manifests_with_the_latest_intact_one(tmp_path, caplog):
    intact = make_archive(tmp_path, 1, checked=NOW, database_time=NOW).manifest
    (running := Archive(DirectoryStore(tmp_path), skip_corrupt=True)).publish(lambda old: old)
    running.publish(lambda old: old)
    for number in (3, 4):
        (tmp_path / manifest_name(number)).write_text("corrupt")
    assert running.read_latest_manifest() == replace(intact, number=4) and not caplog.records
    found = Archive(running.store, skip_corrupt=True).manifest
    assert found == replace(intact, number=4, checked=0, database_time=0) and "is corrupt" in caplog.text


@pytest.mark.parametrize(
    ("names", "problem"),
    [
        ([".hidden", "Thumbs.db", "lost+found"], None),
        (["notes"], "it contains notes"),
        (["segments", "blobs"], "no manifest"),
        (["segments", "zebra"], "it contains segments"),
        ([f"{archive_module.OWNER_PREFIX}1", "blobs"], "blob store"),
    ],
)
def test_a_new_backup_needs_an_empty_location(tmp_path, names, problem):
    archive = Archive(DirectoryStore(tmp_path))
    for name in names:
        (tmp_path / name).touch()
    if problem:
        with pytest.raises(NotEmpty, match=problem):
            archive.require_usable_location()
        make_archive(tmp_path)  # another run has started the backup
    archive.require_usable_location()


@pytest.mark.parametrize(
    ("seconds", "is_tid", "expected", "message"),
    [
        (9, False, None, "begins later"),
        (10, False, 10, ""),
        (25, True, 25, ""),
        (30, True, 30, ""),
        (31, True, None, f"nearest are .*{at(20).hex()}.* and .*{at(50).hex()}"),
        (49, False, None, "has removed"),
        (50, False, 55, ""),
        (55, True, 55, ""),
        (70, True, 70, ""),
        (100, False, 70, ""),
        (100, True, 70, "has no transaction"),
        (101, True, None, "complete only up to"),
        (220, False, 70, "ends before the requested time"),
        (221, False, None, "complete only up to"),
    ],
)
def test_the_state_that_a_time_or_a_tid_selects(tmp_path, caplog, seconds, is_tid, expected, message):
    archive = make_timed_archive(tmp_path, ([10, 20], 30, 0), ([40, 50, 70], 70, 55), checked=NOW + 100)
    assert archive.spans() == [(at(10), at(20), True), (at(50), at(70), True)]
    requested = at(seconds) if is_tid else datetime.fromtimestamp(NOW + seconds, UTC)
    if expected is None:
        with pytest.raises(NoSuchMoment, match=message):
            archive.resolve_point(requested)
    else:
        assert archive.resolve_point(requested) == at(expected)
        assert message in caplog.text and bool(message) == bool(caplog.records)


def test_segments_without_transactions_do_not_interrupt_a_span(tmp_path):
    archive = make_timed_archive(tmp_path, ([], 5, 0), ([10, 20], 20, 0), ([40], 40, 30))
    assert archive.spans() == [(at(10), at(40), True)]
    assert [archive.next_transaction(at(20), at(end)) for end in (20, 39, 40)] == [Z64, Z64, at(40)]
    assert describe_restored(archive, at(5)).text.endswith("no transactions")
    assert describe_restored(archive, at(35)).fields["time"] == format_tid_time(at(20))


def test_an_unfinished_copy_is_complete_only_up_to_its_last_transaction(tmp_path, caplog):
    archive = make_timed_archive(tmp_path, ([15], 15, 0), checked=NOW + 900, is_filling=True)
    assert archive.manifest.complete_until == NOW + 15
    assert archive.resolve_point(None) == at(15) and "had not finished" in caplog.text
    assert attempt(parse_point, b"short") is ValueError


@pytest.mark.parametrize(
    ("counts", "fields", "ending"),
    [
        ([2], {"checked": NOW}, "(segments: 1, blobs: 0); up to date at 2008-01-10 21:20:00 UTC"),
        ([2], {"checked": NOW, "is_filling": True}, "; may be incomplete after"),
        ([2], {}, "; may be incomplete after"),
        ([], {"checked": NOW}, "; up to date at"),
        ([], {"checked": NOW, "is_filling": True}, "; no transactions saved yet"),
        ([], {}, "; no transactions saved yet"),
    ],
)
def test_a_listing_calls_a_backup_up_to_date_only_after_a_complete_run(tmp_path, counts, fields, ending):
    outcome = list_points(make_archive(tmp_path, *counts, **fields), as_json=False)
    assert ending in outcome.text and ("any point in time" in outcome.text) == bool(counts)
    assert (attempt(open_archive, str(tmp_path)) is CommandError) == (not counts and not fields)


@pytest.mark.parametrize("as_json", [False, True])
def test_a_listing_counts_each_blob_once_and_names_a_lost_segment(tmp_path, capsys, as_json):
    archive = make_archive(tmp_path)
    revision = Revision(Z64, b"root", blob=store_blob(archive, b"blob"))
    *parts, lost = [write_items(archive, after, after + 1, [after + 1, revision]) for after in range(3)]
    update_manifest(archive, parts=[*parts, lost], checked=NOW)
    archive.store.remove(lost.name)
    fields, text, status = list_points(archive, as_json=as_json)
    assert (fields["blobs"], fields["bytes"], status) == (1, sum(each.size for each in parts) + 4, 1)
    assert "up to date" not in text and (lost.name in capsys.readouterr().err) != as_json


@pytest.mark.parametrize(
    ("lag", "ahead", "fields", "late"),
    [
        (0, 60, {}, None),
        (60, 61, {}, UNKNOWN_ERROR),
        (61, 61, {}, 120),
        (120, 180, {}, 120),
        (120, 181, {}, UNKNOWN_ERROR),
        (120, 120, {"confirmed_at": NOW + 15}, None),
        (120, 120, {"confirmed_at": NOW + 14}, 120),
        (0, 120, {"confirmed_at": NOW + 15}, UNKNOWN_ERROR),
        (0, 120, {"compared_until": at(15)}, None),
        (0, 120, {"compared_until": at(5)}, UNKNOWN_ERROR),
        (0, 120, {"wrong_periods": (WrongPeriod(Z64, at(15), 0, 120),)}, None),
        (0, 120, {"wrong_periods": (WrongPeriod(Z64, at(15), 0, 119),)}, UNKNOWN_ERROR),
        (0, 120, {"wrong_periods": (WrongPeriod(Z64, at(14), 0, 120),)}, UNKNOWN_ERROR),
    ],
)
def test_tids_that_are_ahead_of_their_file_are_in_doubt(tmp_path, lag, ahead, fields, late):
    archive = make_timed_archive(tmp_path, ([15], 15, 0), database_time=NOW, **fields)
    store, manifest = archive.store, archive.manifest
    os.utime(tmp_path / manifest.file_name, (0, NOW - lag))
    os.utime(tmp_path / manifest.parts[0].name, (0, NOW + 15 - ahead))
    expected = (WrongPeriod(manifest.compared_until, at(15), 0, late),) if late else ()
    assert list_store_periods(store, manifest) == expected
    assert list_store_periods(store, manifest, is_confirmed=True) == (expected if late == UNKNOWN_ERROR else ())
    assert measure_store_lag(store, Manifest("id", 9, database_time=NOW)) == 0


@pytest.mark.parametrize(("limit", "in_memory"), [(0.5, []), (1.5, [1]), (2.5, [0, 1])])
def test_only_the_latest_small_segments_are_merged_from_memory(tmp_path, monkeypatch, limit, in_memory):
    size = make_archive(tmp_path / "sample", 1).manifest.parts[0].size
    monkeypatch.setattr(archive_module, "MAX_RETAINED_SEGMENT_BYTES", int(limit * size))
    archive = make_archive(tmp_path / "backup", 1, 1)
    for number, part in enumerate(archive.manifest.parts):
        archive.store.remove(part.name)
        last = attempt(lambda: list(archive.read_for_merge(part))[-1])  # noqa: B023
        assert last == (Revision(Z64, b"root") if number in in_memory else Missing)


def test_segments_that_another_run_has_replaced_are_not_replaced_again(tmp_path):
    archive = make_archive(tmp_path, 1, 1, pruned=5.0)
    old, (first, second) = archive.manifest, archive.manifest.parts
    new = replace(first, name="new")
    assert archive.replace_segments(old, [first], [new]) == replace(old, parts=[new, second])
    assert archive.replace_segments(old, [first], [], 6.0) == replace(old, parts=[second], pruned=6.0)
    assert archive.replace_segments(old, [first, new], []) is None


def test_only_a_tid_selects_a_state_with_certainty_while_a_clock_was_wrong(tmp_path):
    archive = make_timed_archive(tmp_path, ([15, 30, 45], 45, 0), wrong_periods=(WrongPeriod(at(15), at(45)),))
    assert archive.resolve_point(at(30), refuse_doubt) == at(30)
    assert attempt(archive.resolve_point, datetime.fromtimestamp(NOW + 30, UTC), refuse_doubt) is NoSuchMoment


def test_the_next_transaction_comes_from_the_segment_with_the_most_history(tmp_path):
    archive = make_archive(tmp_path, 3)
    update_manifest(archive, parts=[write_items(archive, 0, 3, [3], restorable_from=3), *archive.manifest.parts])
    assert archive.next_transaction(Z64, tid(3)) == tid(1)


@pytest.mark.parametrize("is_listed", [False, True])
def test_a_publication_outlasts_other_writers_but_not_stale_listings(tmp_path, is_listed):
    def lose_race(old):
        if next(races, None) is not None:
            update_manifest(other)
        else:
            assert is_listed, "too many attempts"
        return replace(old, checked=7.0)

    archive, other = make_archive(tmp_path), Archive(DirectoryStore(tmp_path))
    races = iter(range(MAX_STALE_LISTINGS))
    if not is_listed:
        archive.store.files = Mock(return_value=list(archive.store.files(MANIFEST)))
    with nullcontext() if is_listed else pytest.raises(Unavailable, match="not listed yet"):
        archive.publish(lose_race)
    assert (archive.manifest.checked == 7.0) == is_listed
