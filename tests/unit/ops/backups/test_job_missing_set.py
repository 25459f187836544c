"""A continuous backup of all databases waits for a backup that has disappeared, until that is unsubscribed."""

from contextlib import suppress
from pathlib import Path

import pytest
from raftstorage.client.backup.locations import open_store
from raftstorage.client.backup.stores import Unavailable
from raftstorage.ops.backups.backup_set import BackupSet
from raftstorage.ops.backups.job import BackupRemoved
from raftstorage.ops.backups.set_job import BackupSetJob

from tests.support.ledger import run
from tests.unit.ops.backups.image_model import Site

pytestmark = pytest.mark.integration


@pytest.fixture
def site(tmp_path):
    with Site(tmp_path) as site:
        site.commit()
        site.create("shop")
        yield site


@pytest.fixture
def job(site):
    backups = BackupSet(open_store(site.location))
    with BackupSetJob(backups, site.addresses, 10, None, require_existing=True, stays_connected=True) as job:
        assert run_pass(site, job).cut
        yield job


def run_pass(site, job):
    """Commit and run a pass. Return its result, or None if the whole set is unavailable."""
    site.commit(1)
    with suppress(Unavailable):
        return job.run()


def test_a_job_waits_for_a_missing_set_and_ends_once_it_is_unsubscribed(site, job, tmp_path):
    (path := Path(site.location)).rename(tmp_path / "unmounted")
    assert not (run_pass(site, job) or run_pass(site, job) or path.exists())
    run("unsubscribe", path, "--cluster", site.addresses)
    with pytest.raises(BackupRemoved):
        run_pass(site, job)
    job.close()
    run("backup", site.location, "--all", "--require-existing", "--cluster", site.addresses)
    site.check(1, site.restore("--all")[1]["shop"])


def test_unsubscribing_one_missing_backup_ends_only_that_backup(site, job, tmp_path):
    (path := next(Path(site.location, "databases").iterdir())).rename(tmp_path / "unmounted")
    assert not (run_pass(site, job).cut or run_pass(site, job).cut or path.exists())
    run("unsubscribe", path, "--cluster", site.addresses)
    site.commit()
    result = run_pass(site, job)
    assert list(result.errors) == ["shop"] and "new backup" in str(result.errors["shop"])
    assert result.saved["1"].transactions
    assert run_pass(site, job).cut
    site.check(1, site.restore("--all")[1]["shop"])


def test_a_job_waits_for_a_missing_set_of_which_only_one_database_is_unsubscribed(site, job, tmp_path):
    part = next(Path(site.location, "databases").iterdir())
    (path := Path(site.location)).rename(tmp_path / "unmounted")
    run("unsubscribe", part, "--cluster", site.addresses)
    assert not (run_pass(site, job) or run_pass(site, job) or path.exists())
    (tmp_path / "unmounted").rename(path)
    assert run_pass(site, job).cut
    site.check(1, site.restore("--all")[1]["shop"])
