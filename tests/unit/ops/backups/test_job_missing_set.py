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


@pytest.mark.parametrize("lost", ["the set", "one database"])
def test_a_job_waits_for_a_missing_backup_and_ends_once_it_is_unsubscribed(tmp_path, lost):
    def run_pass():
        site.commit(1)
        with suppress(Unavailable):
            return job.run().cut

    with Site(tmp_path) as site:
        site.commit()
        site.create("shop")
        backups = BackupSet(open_store(site.location))
        with BackupSetJob(backups, site.addresses, 10, None, require_existing=True, stays_connected=True) as job:
            assert run_pass()
            path = Path(site.location) if lost == "the set" else next(Path(site.location, "databases").iterdir())
            path.rename(tmp_path / "unmounted")
            assert not (run_pass() or run_pass() or path.exists())
            run("unsubscribe", path, "--cluster", site.addresses)
            with pytest.raises(BackupRemoved):
                run_pass()
        run("backup", site.location, "--all", "--require-existing", "--cluster", site.addresses)
        site.check(1, site.restore("--all")[1]["shop"])
