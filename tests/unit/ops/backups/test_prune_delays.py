"""What a prune records about the clock or the damage that holds it back. The backups have no database."""

import os
from datetime import UTC, datetime

import pytest
from raftstorage.client.backup.archive import Archive
from raftstorage.client.backup.segment import Revision
from raftstorage.client.backup.stores import DirectoryStore, Unavailable
from raftstorage.ops.backups import prune
from raftstorage.ops.backups.prune import Retention
from raftstorage.proto.periods import WrongPeriod
from raftstorage.proto.storage_pb2 import Delay
from raftstorage.proto.tids import Z64, timestamp_tid

from tests.unit.ops.backups.mocks import DAY, HOUR, NOW, MockClock
from tests.unit.ops.backups.segments import make_archive, update_manifest, write_items

pytestmark = pytest.mark.usefixtures("ignore_earlier_threads")


def days_ago(days):
    return timestamp_tid(NOW - days * DAY)


@pytest.fixture
def archive(tmp_path, monkeypatch):
    """A backup with a transaction on each of the last ten days."""
    MockClock(monkeypatch, prune)
    archive, tids = make_archive(tmp_path), [int.from_bytes(days_ago(days)) for days in range(10, -1, -1)]
    part = write_items(archive, 0, tids[-1], [each for tid in tids for each in (tid, Revision(Z64, b"root"))])
    update_manifest(archive, parts=[part], database_time=NOW)
    return archive


@pytest.mark.parametrize(
    ("fields", "options", "oldest", "cause", "days"),
    [
        ({}, {}, 2, Delay.NONE, 0),
        ({}, {"now": NOW - DAY}, 3, Delay.NONE, 0),
        ({}, {"now": NOW - 3 * DAY}, 5, Delay.LOCAL_CLOCK, 2),
        ({}, {"keep_from": days_ago(6)}, 6, Delay.PROTECTED_POINT, 3),
        ({}, {"keep_from": Z64}, 10, Delay.PROTECTED_POINT, 8),
        ({"trusted_time": NOW - 3 * DAY}, {}, 5, Delay.TRUSTED_TIME, 2),
        ({}, {"store_time": NOW - 3 * DAY - 60}, 5, Delay.STORE_CLOCK, 2),
        ({"confirmed_at": NOW}, {"store_time": NOW - 3 * DAY}, 2, Delay.NONE, 0),
        ({"wrong_periods": (WrongPeriod(days_ago(7), days_ago(1)),)}, {}, 7, Delay.WRONG_PERIOD, 4),
        ({"wrong_periods": (WrongPeriod(days_ago(7), days_ago(1)),), "confirmed_at": NOW}, {}, 2, Delay.NONE, 0),
        ({"database_time": 0.0}, {"keep_from": days_ago(6)}, 6, Delay.PROTECTED_POINT, 3),
    ],
)
def test_the_cause_and_the_length_of_a_delay(archive, tmp_path, caplog, fields, options, oldest, cause, days):
    """The delay is the time for which the transaction after the oldest state has been due."""
    update_manifest(archive, delay_cause=Delay.FAILURE, **fields)
    options = dict(options)
    os.utime(tmp_path / archive.manifest.file_name, (0, options.pop("store_time", NOW)))
    confirmed = prune.preview(archive, Retention(days=2), is_confirmed=True)
    assert (confirmed.reference_time, confirmed.kept) == (NOW, [(days_ago(2), days_ago(0))])
    prune.prune(archive, Retention(days=2), **options)
    assert archive.spans() == [(days_ago(oldest), days_ago(0), True)]
    assert bool(caplog.records) == bool(cause)
    recorded = (0, 0) if cause == Delay.TRUSTED_TIME else (cause, days * DAY)  # the cluster knows that time itself
    assert (archive.manifest.delay_cause, archive.manifest.delay_seconds) == recorded


def test_the_clock_of_the_store_counts_even_if_the_manifest_is_not_found(archive, tmp_path, monkeypatch):
    name, stat = archive.manifest.file_name, archive.store.stat
    os.utime(tmp_path / name, (0, NOW - 3 * DAY - 60))
    monkeypatch.setattr(archive.store, "stat", lambda each: None if each == name else stat(each))  # a mock 404
    prune.prune(archive, Retention(days=2))
    assert archive.spans() == [(days_ago(5), days_ago(0), True)]


def test_a_prune_fails_if_the_manifests_disappear_after_its_cleanup(archive, monkeypatch):
    def remove_manifests():
        for _, file in list(archive.list_manifests()):
            archive.store.remove(file.name)

    monkeypatch.setattr(archive.store, "remove_partial_files", remove_manifests)
    with pytest.raises(Unavailable, match="lists no manifest"):
        prune.prune(archive, Retention(days=2))


def test_a_new_backup_needs_no_time_from_the_store(tmp_path):
    prune.prune(Archive(DirectoryStore(tmp_path)), Retention(days=2))
    assert not any(tmp_path.iterdir())


def test_a_prune_that_keeps_only_the_latest_state_is_not_delayed(archive, caplog):
    update_manifest(archive, database_time=NOW + 9 * DAY)
    prune.prune(archive, Retention(days=2), NOW + 9 * DAY, keep_from=days_ago(0))
    assert archive.spans() == [(days_ago(0), days_ago(0), False)]
    assert not caplog.records and not archive.manifest.delay_cause


@pytest.mark.parametrize(("pruned", "seconds"), [(0, 0), (NOW - 2 * DAY, 0), (NOW - 2 * DAY - 1, DAY + 1)])
def test_a_failed_prune_is_recorded_once_it_is_a_day_late(archive, pruned, seconds):
    update_manifest(archive, pruned=pruned)
    prune.record_failed_prune(archive)
    assert (archive.manifest.delay_cause, archive.manifest.delay_seconds) == (
        Delay.FAILURE * bool(seconds),
        seconds,
    )
    for later, expected in (20 * HOUR - 1, seconds), (20 * HOUR, seconds + 20 * HOUR):
        update_manifest(archive, database_time=NOW + later, pruned=pruned * bool(seconds))
        prune.record_failed_prune(archive)
        assert archive.manifest.delay_seconds == expected * bool(seconds)


@pytest.mark.parametrize(
    ("is_large", "after_run", "age", "is_pruned"),
    [
        (True, True, 0, False),
        (True, True, 20 * HOUR - 1, False),
        (True, True, 20 * HOUR, True),
        (True, True, -1, True),
        (True, False, 0, True),
        (False, True, 0, True),
    ],
)
def test_runs_prune_a_large_backup_at_most_once_in_twenty_hours(
    archive, monkeypatch, is_large, after_run, age, is_pruned
):
    monkeypatch.setattr(prune, "LARGE_BACKUP_BYTES", archive.manifest.parts[0].size - is_large)
    update_manifest(archive, pruned=NOW - age)
    prune.prune(archive, Retention(), after_run=after_run)
    assert archive.spans()[0][0] == days_ago(0 if is_pruned else 10)
    assert archive.manifest.pruned == (NOW if is_pruned else NOW - age)


def test_the_periods_end_at_midnight_and_not_before_1970():
    def list_ends(**rule):
        ends = prune.period_end_times(Retention(**rule), datetime(1971, 2, 10, 1, 2, 3, 4, UTC))
        return [each.isoformat().removesuffix("T00:00:00+00:00") for each in ends]

    assert list_ends(weeks=2, months=3) == ["1971-02-08", "1971-02-01", "1971-02-01", "1971-01-01", "1970-12-01"]
    assert list_ends(months=99)[-1] == "1970-01-01" and list_ends(years=99) == ["1971-01-01", "1970-01-01"]


@pytest.mark.parametrize(
    ("end", "early", "is_kept"), [(2, 7 * DAY, True), (2, 7 * DAY - 1, False), (4, 7 * DAY, False)]
)
def test_a_week_that_was_due_before_a_long_step_of_the_clock_stays(end, early, is_kept):
    """NOW is a Thursday evening, so its week began between three and four days before."""
    period = WrongPeriod(days_ago(14), days_ago(end), early, 5)
    this_week, earlier_week = (
        timestamp_tid(datetime(*day, tzinfo=UTC).timestamp()) for day in ((2008, 1, 7), (2007, 12, 24))
    )
    ends = set(prune._list_period_ends(Retention(weeks=1), NOW, (period,)))
    assert ends == ({this_week, earlier_week} if is_kept else {this_week})


def test_a_first_prune_has_been_due_since_a_day_after_the_first_segment(archive):
    first = write_items(archive, 0, int.from_bytes(days_ago(3)), [])
    update_manifest(archive, parts=[first, *archive.manifest.parts])
    prune.record_failed_prune(archive)
    assert archive.manifest.delay_seconds == 2 * DAY
