"""What a continuous backup costs while a mock bucket rejects one blob. The clock is a mock too."""

import math
import os
from unittest.mock import Mock

import pytest
from raftstorage.client import Blob
from raftstorage.client.backup.archive import Archive
from raftstorage.client.backup.locations import open_store
from raftstorage.client.backup.segment import SegmentWriter
from raftstorage.client.backup.stores import BackupError, Unavailable
from raftstorage.client.backup.uploads import UPLOAD_LIFETIME_SECONDS
from raftstorage.client.cluster.calls.admin import list_subscriptions
from raftstorage.ops.backups import job, set_job
from raftstorage.ops.backups.cleanup import GRACE_SECONDS
from raftstorage.ops.backups.job import BackupJob
from raftstorage.ops.backups.prune import Retention, prune
from raftstorage.ops.backups.writer import back_up
from raftstorage.ops.cli import app
from raftstorage.proto.stores import retries
from typer.testing import CliRunner

from tests.support.mock_bucket import Bucket, fill_temporary_file, serve_bucket
from tests.unit.node.databases import write
from tests.unit.ops.backups.comparison import check, digest
from tests.unit.ops.backups.traffic import LOCATION, Site

pytestmark = pytest.mark.integration

BLOBS, LIMIT, PASS_SECONDS = 10, 100_000, 15


@pytest.fixture
def site(tmp_path):
    """A site whose default database has ten new blobs, and then one that the bucket rejects."""
    with Site(tmp_path, ["shop"]) as site:
        site.run_pass()
        site.db = site.hosting.database("", blob_dir=tmp_path / "blobs")
        write(site.db, blobs=[Blob(os.urandom(100)) for _ in range(BLOBS)])
        write(site.db, large=Blob(os.urandom(LIMIT + 1)))
        site.bucket.max_upload_bytes = LIMIT
        yield site


def count_uploads(site):
    return sum(count for name, count in site.bucket.versions.items() if "/blobs/" in name)


def assert_restorable(site):
    tid = site.db.lastTransaction()
    assert check(LOCATION, {tid: digest(site.db.storage, tid)}) == {tid}


def lose_blob(site):
    site.bucket.remove(next((name for name in site.bucket.files if "/blobs/" in name), ""))


def publish_manifest(site):
    Archive(open_store(LOCATION)).publish(lambda old: old)
    site.clock.advance(120)


#: Each event between two attempts, with the number of blobs that must then be uploaded again.
EVENTS = {
    "a minute": (lambda site: site.clock.advance(60), 0),
    "lost blob": (lose_blob, 1),
    "manifest of another run": (publish_manifest, BLOBS),
    "expiry": (lambda site: site.clock.advance(UPLOAD_LIFETIME_SECONDS + 300), BLOBS),
    "grace period": (lambda site: site.clock.advance(GRACE_SECONDS + 300), BLOBS),
}


def test_only_the_failing_database_backs_off_and_it_recovers(site):
    site.patch.setattr(set_job.time, "sleep", site.clock.advance)
    passes, shop, failures = site.job.run_continuously(PASS_SECONDS), site.hosting.database("shop"), set()
    for number in range(300 // PASS_SECONDS):
        write(shop, number=number)
        result = next(passes)
        assert (result.saved["shop"].last, result.cut) == (shop.lastTransaction(), None)
        failures.add(result.errors["1"])
    assert count_uploads(site) == BLOBS
    assert 5 <= len(failures) <= 10
    site.bucket.max_upload_bytes = math.inf
    assert any(next(passes).cut for _ in range(120 // PASS_SECONDS))
    assert count_uploads(site) == BLOBS + 1
    assert_restorable(site)


def test_an_upload_is_reused_only_while_no_prune_can_delete_it(site):
    assert 4 * UPLOAD_LIFETIME_SECONDS < GRACE_SECONDS
    assert site.job.run().errors
    for name, (event, uploads) in EVENTS.items():
        site.bucket.versions.clear()
        event(site)
        assert site.job.run().errors
        assert count_uploads(site) == uploads, name


#: The seconds for which the job is suspended, and by which the clock of a prune is ahead. The middle rows let the
#: prune delete reused blobs, but not their newer segment.
DELAYS = [(0, 0), (GRACE_SECONDS - 900, 0), (0, GRACE_SECONDS - 900), (GRACE_SECONDS + 900, 0)]


def prune_during(site, owner, method, suspended, ahead):
    """Let another process prune at the next call of a method. It spares what is newer than the latest manifest."""
    original = getattr(owner, method)

    def interrupt(*args):
        site.patch.setattr(owner, method, original)
        site.clock.advance(suspended + 120)
        publish_manifest(site)
        site.clock.error = ahead
        prune(Archive(open_store(LOCATION)), Retention(days=99))
        site.clock.error = 0
        return original(*args)

    site.patch.setattr(owner, method, interrupt)


@pytest.mark.parametrize("moment", ["before the segment", "before the manifest"])
def test_no_manifest_names_a_blob_that_a_concurrent_prune_has_deleted(site, rng, moment):
    """The oracle is the database. The prune runs after the blobs were uploaded or reused."""
    site.hosting.catalog.drop("shop", force=True)
    site.patch.setattr(BackupJob, "_check_files", lambda job: None)  # its repairs would hide a loss
    hook = (SegmentWriter, "close") if moment == "before the segment" else (site.backups.store, "flush")
    rows = [(True, delay) for delay in DELAYS] + [(False, DELAYS[-1])]
    for number, (has_failed, delay) in enumerate(rng.sample(rows, len(rows))):
        if has_failed:
            assert site.job.run().errors
            event, _ = rng.choice(list(EVENTS.values()))
            if event is not lose_blob or not number:  # later, the blob could be a published one
                event(site)
            assert site.job.run().errors
            site.clock.advance(UPLOAD_LIFETIME_SECONDS / 2)
        site.bucket.max_upload_bytes = math.inf
        prune_during(site, *hook, *delay)
        assert not site.job.run().errors or not site.job.run().errors
        assert_restorable(site)
        write(site.db, small=Blob(rng.randbytes(100)))
        write(site.db, large=Blob(rng.randbytes(LIMIT + 1)))
        site.bucket.max_upload_bytes = LIMIT


@pytest.mark.parametrize("kind", ["blob", "segment", "manifest"])
def test_uploads_use_up_their_retries_only_once_until_the_next_manifest(monkeypatch, kind):
    def count_attempts():
        assert store.stat("first"), "reads still succeed"
        bucket.counts.clear()
        with pytest.raises(Unavailable):
            upload()
        return bucket.counts["PUT"]

    def upload():
        if kind == "blob":
            store.move_in(fill_temporary_file(store, b"large"), kind)
        elif kind == "segment":
            with store.open_writer(kind) as writer:
                writer.write(b"large")
        else:
            store.create(kind, b"large")

    monkeypatch.setattr(retries, "RETRY_POLICY", (120, 0.5, 10_000))
    monkeypatch.setattr(retries, "SHORT_RETRY_POLICY", (15, 15, 0))
    with serve_bucket(bucket := Bucket()) as variables:
        for name, value in variables.items():
            monkeypatch.setenv(name, value)
        bucket.max_upload_bytes, bucket.rejection_status, store = 1, 500, open_store(LOCATION)
        for manifest in ("first", "second"):
            store.create(manifest, b"")
            assert count_attempts() > 1
            assert count_attempts() == count_attempts() == 1


def test_the_job_of_one_database_outlasts_a_rejected_blob_but_no_refusal(site):
    def run(*options):
        return CliRunner().invoke(app, ["backup", "make", LOCATION, "--cluster", site.hosting.addresses, *options])

    def sleep(_):
        is_reported.append(any(each.refusal for each in list_subscriptions(site.db.storage.cluster)))
        assert len(is_reported) <= 4, "the refusal must end the job"
        if len(is_reported) == 3:
            site.bucket.max_upload_bytes = math.inf
        elif len(is_reported) == 4:
            site.patch.setattr(job, "back_up", Mock(side_effect=BackupError("a mock refusal")))

    is_reported = []
    site.patch.setattr(job.time, "sleep", sleep)
    site.patch.setattr("raftstorage.ops.backups.writer.time", Mock(wraps=job.time, sleep=Mock()))
    site.patch.setattr("raftstorage.ops.retries.time", Mock())
    assert run().exit_code == 1
    site.bucket.max_upload_bytes = 0  # as with a wrong setting
    assert (run("--follow").exit_code, is_reported) == (1, [])
    site.bucket.max_upload_bytes = LIMIT
    site.bucket.versions.clear()
    done = run("--follow")
    assert done.exit_code == 1 and "a mock refusal" in done.output
    assert (count_uploads(site), is_reported) == (BLOBS + 1, [True, True, True, False])
    assert_restorable(site)


def test_an_undisturbed_first_run_does_not_check_its_uploads(site):
    site.bucket.max_upload_bytes = math.inf
    site.bucket.counts.clear()
    assert back_up(Archive(open_store(f"{LOCATION}-new")), site.db.storage.cluster).blobs > BLOBS
    assert site.bucket.counts["HEAD"] < BLOBS
