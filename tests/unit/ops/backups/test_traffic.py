"""The budgets of a continuous backup for requests and bytes, in a mock bucket."""

import itertools
import math
import time
from contextlib import suppress
from dataclasses import replace
from unittest.mock import Mock

import pytest
from raftstorage.client.backup import segment
from raftstorage.client.backup.archive import Archive, try_create
from raftstorage.client.backup.cuts import CUT
from raftstorage.client.backup.locations import open_store
from raftstorage.client.backup.manifest import encode_manifest, manifest_name
from raftstorage.client.backup.stores import BackupError, Refused, Unavailable
from raftstorage.client.cluster.calls.admin import list_subscriptions
from raftstorage.ops.backups import cleanup, compaction, set_job
from raftstorage.ops.backups.backup_set import BackupSet, is_backup_set
from raftstorage.ops.backups.job import start_backup_job
from raftstorage.ops.backups.prune import Retention, prune
from raftstorage.ops.backups.repair import FileCheck
from raftstorage.ops.backups.verify import verify
from raftstorage.ops.commands import backup_all
from raftstorage.ops.sites.sources import BackupSource
from raftstorage.proto.storage_pb2 import Delay
from raftstorage.proto.stores import bucket as bucket_module
from raftstorage.proto.tids import Z64, timestamp_tid

from tests.unit.node.databases import write
from tests.unit.ops.backups.simulated_time import DAY
from tests.unit.ops.backups.traffic import LOCATION, Site

pytestmark = pytest.mark.integration

HOUR, MB = 3600, 10**6
KEEP = Retention(days=1, weeks=4)


@pytest.fixture
def site(tmp_path):
    with Site(tmp_path) as site:
        site.run_pass()
        yield site


@pytest.mark.nightly
def test_a_busy_day(tmp_path, key_file):
    with Site(tmp_path) as site:
        site.age(is_busy=True)
        day = site.measure_day(passes=120)  # ten minutes, with one cleanup
    assert day["LIST"] <= 4000
    assert day["down"] <= 1000 * MB
    assert day["PUT"] <= 5 * DAY / 5  # for each pass: two segments, two manifests and a cut
    assert day["GET"] + day["HEAD"] <= 6.5 * DAY / 5  # one for each PUT, and one before the new segment


def test_an_idle_day_of_several_databases(tmp_path):
    with Site(tmp_path, databases=["a", "b"]) as site:
        site.age(is_busy=False)
        day = site.measure_day(passes=30, seconds=20, size=0)
    assert day["LIST"] <= 3 * 1000
    assert day["down"] <= 3 * 250 * MB
    assert not day["segments"]


def test_merges_and_cleanups_read_a_multiple_of_the_commits(site):
    passes, size = 32, 30_000  # a hundredth of 100 MB a day
    with site.scale_down(100):
        days = [site.measure_day(passes, DAY / passes, size) for _ in range(2)]
    assert days[-1]["segments"] <= 12 * passes * size


@pytest.fixture
def pruned_site(site, monkeypatch):
    """A site whose next prune keeps a large segment, rewrites a small one, and deletes a blob."""
    monkeypatch.setattr(segment, "TAIL_BYTES", 512)
    monkeypatch.setattr(segment, "FRAME_BYTES", 4096)
    monkeypatch.setattr(compaction, "MIN_SEGMENT_BYTES", 0)
    site.grow(200_000)
    site.run_pass()
    site.run_pass(8 * DAY + HOUR)
    site.run_pass(2 * DAY)
    prune(Archive(open_store(LOCATION)), KEEP)
    site.run_pass()
    site.run_pass(2 * DAY)
    site.bucket.put(f"site/blobs/00/{0:064}", b"blob", time.time() - DAY)
    return site


def start_pruning(site, path):
    """Return a function that prunes the site's backup in one of the three ways."""
    if path == "backup prune":
        return lambda: backup_all.prune(BackupSet(open_store(LOCATION)), KEEP, dry_run=False, as_json=True)
    if path == "backup --all --keep":
        return site.start_job(KEEP)[1].run
    archive = Archive(open_store(LOCATION))
    site.patch.setattr("raftstorage.ops.backups.job.is_backup_set", lambda _: False)
    return start_backup_job(archive, site.db.storage.cluster, keep=KEEP, require_existing=False).run


@pytest.mark.parametrize("path", ["backup prune", "backup --all --keep", "backup --keep"])
def test_each_prune_verifies_the_segments_that_it_keeps_exactly_once(pruned_site, monkeypatch, path):
    before = Archive(open_store(LOCATION)).manifest
    large, run = max(before.parts, key=lambda part: part.size), start_pruning(pruned_site, path)
    assert pruned_site.count_reads(run)[large.name] / large.size == pytest.approx(1, abs=0.1)
    after = Archive(open_store(LOCATION)).manifest
    assert large in after.parts and after.pruned > before.pruned

    # The next prune is due before the next file check, and while the verification is valid for a cleanup.
    monkeypatch.setattr("raftstorage.ops.backups.job.PRUNE_INTERVAL_SECONDS", 60)
    monkeypatch.setattr(set_job, "PRUNE_INTERVAL_SECONDS", 60)
    pruned_site.clock.advance(HOUR)
    pruned_site.bucket.put(f"site/blobs/00/{0:064}", b"blob", time.time() - DAY)
    assert pruned_site.count_reads(run)[large.name] / large.size == pytest.approx(1, abs=0.1)


def answer_404(site, monkeypatch, is_lost):
    """Mock a proxy that answers 404 whenever `is_lost` accepts the method and the target of a request."""
    respond = site.bucket._respond

    def respond_through_proxy(method, target, *more):
        return (404, b"404 page not found", "") if is_lost(method, target) else respond(method, target, *more)

    monkeypatch.setattr(site.bucket, "_respond", respond_through_proxy)


@pytest.mark.parametrize("work", ["check by size", "check", "verify", "latest cut", "publish"])
def test_no_single_404_counts_as_a_loss(site, monkeypatch, work):
    site.run_pass()
    last, remaining = site.db.lastTransaction(), 0

    def is_lost(method, target):
        nonlocal remaining
        remaining -= "list-type" not in target and method != "PUT"
        return remaining == -1 and "list-type" not in target and method != "PUT"

    def is_intact():
        if work == "latest cut":
            return BackupSet(open_store(LOCATION)).latest_cut().last == last
        archive = Archive(open_store(LOCATION))
        if work == "verify":
            return not verify(archive)
        if work == "publish":
            archive.publish(lambda old: old)
            return archive.manifest.last == last
        (check := FileCheck(archive)).repair_all(reads_after=last if work == "check by size" else Z64)
        return not (check.lost or check.unreadable)

    answer_404(site, monkeypatch, is_lost)
    for position in itertools.count():  # each read in turn gets the 404
        remaining = position
        assert is_intact(), position
        if remaining >= 0:
            break


def test_a_check_asks_again_for_a_segment_that_was_missing_during_an_outage(site, monkeypatch):
    check, listings = FileCheck(Archive(open_store(LOCATION))), site.bucket.counts["LIST"]
    answer_404(
        site, monkeypatch, lambda _, target: "/segments/" in target and site.bucket.counts["LIST"] == listings
    )
    check.repair_all()
    assert not check.lost


def test_a_follower_polls_without_listing(site):
    source = BackupSource(open_store(LOCATION))
    source.read_point(refresh=False)
    listings = 0
    for _ in range(4):
        site.run_pass(20)
        site.bucket.counts.clear()
        for _ in range(3):
            assert source.read_point(refresh=False)[0].last_tid == site.db.lastTransaction()
            source.read_periods()
        listings += site.bucket.counts["LIST"]
    assert not listings


@pytest.mark.parametrize(
    ("passes", "seconds"), [(1, 5), (1, 70), (21, 5)], ids=["now", "later", "after a cleanup"]
)
def test_a_job_continues_after_a_second_writer(site, passes, seconds):
    first, (_, second) = site.job, site.start_job()
    site.job = second
    for _ in range(passes):
        site.run_pass(seconds)
    if passes > 1:  # its cleanup deletes the manifest and the cut that the first job would write next
        site.run_pass(700)
    site.job = first
    site.run_pass()
    backups = BackupSet(open_store(LOCATION))
    assert backups.resolve(None)[0].point == backups.archive("").manifest.last == site.db.lastTransaction()


def publish_many(archive):
    """Publish more manifests than a cleanup always keeps."""
    for _ in range(cleanup.MIN_RETAINED_MANIFESTS + 2):
        archive.publish(lambda old: replace(old, database_time=time.time()))


@pytest.mark.parametrize("lag", [0, 590, HOUR])
def test_a_cleanup_spares_recent_manifests_whatever_the_stores_clock(site, monkeypatch, lag):
    site.clock.advance(HOUR)
    first, second = Archive(open_store(LOCATION)), Archive(open_store(LOCATION))
    put = site.bucket.put
    monkeypatch.setattr(site.bucket, "put", lambda name, data: put(name, data, time.time() - lag))
    publish_many(second)
    site.clock.advance(20)
    second.publish(lambda old: replace(old, database_time=time.time()))
    cleanup.clean_up(second)
    first.publish(lambda old: replace(old, verified=1.0))
    assert Archive(open_store(LOCATION)).manifest.verified == 1.0


@pytest.mark.parametrize("has_second_writer", [False, True])
def test_a_paused_writer_does_not_take_a_deleted_number_for_the_latest(site, monkeypatch, has_second_writer):
    paused, other = Archive(open_store(LOCATION)), Archive(open_store(LOCATION))

    def create_after_pause(*arguments):
        monkeypatch.setattr("raftstorage.client.backup.archive.try_create", try_create)
        if has_second_writer:
            publish_many(other)
        site.clock.advance(HOUR)
        if has_second_writer:
            publish_many(other)
            cleanup.clean_up(other)
        return try_create(*arguments)

    monkeypatch.setattr("raftstorage.client.backup.archive.try_create", create_after_pause)
    if has_second_writer:
        with pytest.raises(Unavailable, match="another run"):
            paused.publish(lambda old: replace(old, verified=1.0))
    paused.publish(lambda old: replace(old, verified=1.0))
    assert Archive(open_store(LOCATION)).manifest.verified == 1.0


def test_a_follower_lists_if_the_store_answers_403_for_a_missing_file(site, monkeypatch):
    archive, respond = Archive(open_store(LOCATION)), site.bucket._respond
    site.run_pass()
    monkeypatch.setattr(
        site.bucket, "_respond", lambda *args: (403, b"", "") if (found := respond(*args))[0] == 404 else found
    )
    archive.poll()
    assert archive.manifest.last == site.db.lastTransaction()


@pytest.mark.parametrize(
    "work", [cleanup.clean_up, lambda archive: prune(archive, Retention(days=9999))], ids=["cleanup", "prune"]
)
def test_no_segment_is_deleted_while_an_old_manifest_cannot_be_read(site, monkeypatch, work):
    archive, respond = site.backups.archive(""), site.bucket._respond
    (part,) = archive.manifest.parts
    site.run_pass(7 * HOUR)  # a merge replaces the segment, which readers of older manifests may still need
    assert part not in archive.manifest.parts
    older = tuple(map(manifest_name, range(1, archive.manifest.number)))

    def deny_older(method, target, *more):
        return (403, b"", "") if target.endswith(older) else respond(method, target, *more)

    monkeypatch.setattr(site.bucket, "_respond", deny_older)
    with suppress(Refused):
        work(archive)
    assert f"site/{part.name}" in site.bucket.files


def test_a_job_writes_nothing_into_an_emptied_bucket(site):
    for name in list(site.bucket.files):
        site.bucket.remove(name)
    site.clock.advance(70)
    write(site.db, page=b"")
    for _ in range(2):
        with pytest.raises(BackupError, match="has disappeared"):
            site.job.run()
    assert not site.bucket.files


@pytest.mark.parametrize("function", ["clean_up", "clean_up_cuts"])
def test_a_cleanup_follows_the_cut_and_its_failure_is_a_warning(site, monkeypatch, function):
    saved = []

    def fail(*_, **__):
        saved.append(site.backups.latest_cut().last)
        raise MemoryError("mock")

    monkeypatch.setattr(set_job, function, fail)
    site.clock.advance(HOUR)
    write(site.db, page=b"")
    result = site.job.run()
    assert saved == [site.db.lastTransaction()]
    assert not result.errors
    assert ["not deleted: mock" in each for each in result.warnings] == [True]


def test_a_set_repairs_what_its_cleanup_finds(site):
    (part,) = site.backups.archive("").manifest.parts
    site.bucket.remove(f"site/{part.name}")
    site.clock.advance(HOUR)
    assert not site.job.run().errors
    (rewritten,) = site.backups.archive("").manifest.parts
    assert rewritten.last == part.last
    assert f"site/{rewritten.name}" in site.bucket.files


def add_history(site, hours):
    """Add mocks of an hourly manifest and superseded segment, as a bucket that refuses deletions keeps them."""
    manifest = site.backups.archive("").manifest
    for number in range(manifest.number + 1, manifest.number + 1 + hours):
        site.clock.advance(HOUR)
        manifest = replace(manifest, number=number, database_time=site.clock.now)
        site.bucket.put(f"site/{manifest.file_name}", encode_manifest(manifest))
        site.bucket.put(f"site/segments/{timestamp_tid(site.clock.now).hex()}-00000000.zst", b"segment")
    site.backups.archive("").reload()


@pytest.fixture
def locked_site(site, monkeypatch):
    """A site whose bucket refuses all deletions. Small limits make a short history count as a long one."""
    site.bucket.locked_seconds, site.bucket.page_entries = math.inf, 50
    monkeypatch.setattr(bucket_module, "MAX_BUFFERED_FILES", 50)
    monkeypatch.setattr(bucket_module, "MAX_SKIPPED_FILES", 45)  # less than a page
    monkeypatch.setattr("raftstorage.proto.stores.window.MAX_WINDOW_REQUESTS", 2)
    for name, value in ("MAX_HELD_FILES", 20), ("MAX_SEARCHED_MANIFESTS", 10), ("MAX_CONSECUTIVE_REFUSALS", 3):
        monkeypatch.setattr(cleanup, name, value)
    site.run_pass()  # leaves superseded segments, whose deletion would need a verification
    for name in [name for name in site.bucket.files if CUT in name]:
        site.bucket.remove(name)
    return site


@pytest.mark.parametrize(
    "work",
    [
        cleanup.clean_up,
        lambda archive: prune(archive, Retention(days=9999)),
        lambda each: is_backup_set(each.store),
    ],
    ids=["cleanup", "prune", "search for cuts"],
)
def test_refused_deletions_cost_only_storage(locked_site, monkeypatch, work):
    bucket, costs = locked_site.bucket, []
    monkeypatch.setattr(Archive, "check_segments", mock_check := Mock())
    for hours in (200, 1000):
        add_history(locked_site, hours)
        bucket.counts.clear()
        work(Archive(open_store(LOCATION)))
        costs.append(bucket.counts.copy())
    young, old = costs
    assert (old["LIST"], old["DELETE"]) == (young["LIST"], young["DELETE"])
    assert old["down"] < 1.1 * young["down"]
    assert not mock_check.called


@pytest.mark.parametrize(("held", "retention_hours"), [(20, 0), (72, 0), (20, 30)])
def test_a_legal_hold_on_the_oldest_manifests_does_not_stop_a_cleanup(locked_site, held, retention_hours):
    bucket = locked_site.bucket
    add_history(locked_site, 100)
    oldest = min(name for name in bucket.files if name.endswith("-00000000.zst"))
    bucket.locked_seconds = retention_hours * HOUR
    bucket.held = {f"site/{manifest_name(number)}" for number in range(1, held + 1)}
    cleanup.clean_up(Archive(open_store(LOCATION)))
    assert oldest not in bucket.files


def test_a_cleanup_deletes_what_the_retention_period_has_released(locked_site):
    bucket = locked_site.bucket
    add_history(locked_site, 100)
    bucket.locked_seconds = 50.5 * HOUR
    before = dict(bucket.files)
    locked_site.run_pass(size=0)
    listed = {f"site/{part.name}" for part in locked_site.backups.archive("").manifest.parts}
    locked = {name for name, (_, at) in before.items() if time.time() - at < bucket.locked_seconds}
    assert before.keys() & bucket.files.keys() == locked | listed
    (subscription,) = list_subscriptions(locked_site.db.storage.cluster)
    assert subscription.delay[0] == Delay.DELETION_REFUSED
