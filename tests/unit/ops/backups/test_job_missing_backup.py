"""A backup that the cluster knows of is gone from its location. Renaming a directory imitates an unmount."""

from __future__ import annotations

import shlex

import pytest
from raftstorage.client import open as open_database
from raftstorage.client.backup.archive import Archive
from raftstorage.client.backup.locations import open_store
from raftstorage.client.backup.stores import DirectoryStore
from raftstorage.client.cluster.calls.admin import list_subscriptions
from raftstorage.ops.backups.verify import verify

from tests.unit.ops.backups.runs import commit_blob, read_manifest, run_cli, script_follow

pytestmark = pytest.mark.integration


class Job:
    """A database and its backup, after the first run."""

    def __init__(self, directory, db):
        self.db, self.address = db, f"embedded:{directory}/data"
        self.location, self.disk = directory / "backup", directory / "unmounted"
        commit_blob(db)
        self.run(0, "--require-existing")
        (self.name,) = (each.name for each in list_subscriptions(db.storage.cluster))

    def run(self, status, *options):
        return run_cli(status, "backup", self.location, "--cluster", self.address, *options)

    def unmount(self):
        self.location.rename(self.disk)

    def mount(self):
        if self.location.exists():
            self.location.rename(self.location.with_name("hidden"))
        self.disk.rename(self.location)

    def missing(self):
        return [each.name for each in list_subscriptions(self.db.storage.cluster) if each.missing]


@pytest.fixture
def job(tmp_path):
    with open_database(f"embedded:{tmp_path}/data", blob_dir=tmp_path / "blobs") as db:
        yield Job(tmp_path, db)


def test_the_run_saves_the_data_and_warns_until_the_backup_is_unsubscribed(job, caplog):
    job.unmount()
    for _ in range(2):
        caplog.clear()
        last = commit_blob(job.db)
        job.run(0)
        assert read_manifest(job.location).last == last
        assert "that is not there" in caplog.text
        assert job.missing() == [job.name]

    advice = shlex.split(caplog.messages[0].rpartition("raftstorage ")[2])
    run_cli(0, *advice, "--cluster", job.address)
    caplog.clear()
    job.run(0, "--require-existing")
    assert (caplog.messages, job.missing()) == ([], [])


def test_require_existing_writes_nothing(job):
    job.unmount()
    assert "--require-existing" in job.run(1, "--require-existing")
    assert not job.location.exists()
    assert job.missing() == [job.name]
    job.mount()
    job.run(0, "--require-existing")
    assert job.missing() == []


def test_the_original_backup_continues_when_its_disk_is_back(job, caplog):
    job.unmount()
    job.run(0)
    job.mount()
    caplog.clear()
    last = commit_blob(job.db)
    job.run(0, "--require-existing")
    assert read_manifest(job.location).last == last
    assert (caplog.messages, job.missing()) == ([], [])


def test_a_backup_without_manifests_is_reported_as_missing(job):
    for path in job.location.glob("BACKUP-*"):
        path.unlink()
    assert "put the manifests back" in job.run(2)
    assert job.missing() == [job.name]


def test_follow_reports_the_backup_as_missing_while_it_waits(job, monkeypatch):
    seen = []
    script_follow(monkeypatch, job.unmount, lambda: seen.extend(job.missing()), job.mount)
    job.run(130, "--follow")
    assert (seen, job.missing()) == ([job.name], [])


def test_follow_ends_when_its_missing_backup_is_unsubscribed_and_then_starts_a_new_one(job, monkeypatch):
    script_follow(monkeypatch, job.unmount, lambda: run_cli(0, "unsubscribe", job.name, "--cluster", job.address))
    assert "removed and unsubscribed" in job.run(1, "--follow", "--require-existing")
    assert not list_subscriptions(job.db.storage.cluster)
    job.run(0, "--require-existing")
    assert read_manifest(job.location).last == job.db.storage.lastTransaction()


def test_a_recurring_backup_is_past_its_first_run_once_that_is_complete(job, tmp_path):
    run_cli(0, "backup", tmp_path / "other", "--cluster", job.address, "--expect-every", "1h")
    assert not any(each.is_first_run for each in list_subscriptions(job.db.storage.cluster) if each.interval)


def test_follow_survives_an_unmount_in_the_middle_of_a_segment(job, monkeypatch):
    take = DirectoryStore.move_in

    def unmount_and_take(store, path, name):
        monkeypatch.setattr(DirectoryStore, "move_in", take)
        job.unmount()
        take(store, path, name)

    def commit():
        commit_blob(job.db)
        monkeypatch.setattr(DirectoryStore, "move_in", unmount_and_take)

    script_follow(monkeypatch, commit, job.mount)
    job.run(130, "--follow")
    assert read_manifest(job.location).last == job.db.storage.lastTransaction()
    assert verify(Archive(open_store(str(job.location)))) == []
