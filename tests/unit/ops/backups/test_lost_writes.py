"""A running job whose latest cut or manifest is gone from the store."""

import time
from dataclasses import replace

import pytest
from raftstorage.client.backup.archive import Archive
from raftstorage.client.backup.cuts import CUT
from raftstorage.client.backup.locations import open_store
from raftstorage.ops.backups.backup_set import BackupSet
from raftstorage.ops.backups.job import start_backup_job
from raftstorage.ops.backups.prune import Retention
from raftstorage.ops.commands import backup_all

from tests.unit.node.databases import write
from tests.unit.ops.backups.simulated_time import DAY
from tests.unit.ops.backups.traffic import LOCATION, Site

pytestmark = pytest.mark.integration


@pytest.fixture
def site(tmp_path):
    with Site(tmp_path) as site:
        yield site


@pytest.mark.parametrize("status", [404, 403])  # the answer for a missing file depends on the access policy
def test_a_job_whose_cut_is_gone_remembers_when_each_database_began(site, monkeypatch, status):
    site.hosting.catalog.create(["shop"])
    site.run_pass()
    site.run_pass(8 * DAY)
    write(shop := site.hosting.database("shop"), page=b"first")
    for _ in range(3):
        site.run_pass(8 * DAY)
        write(shop, page=b"later")
    site.run_pass()
    keep = Retention(days=1, weeks=8)
    assert not backup_all.prune(BackupSet(open_store(LOCATION)), keep, dry_run=False, as_json=True).exit_code
    site.run_pass(70)
    before, respond = site.backups.latest_cut(), site.bucket._respond
    site.bucket.remove(min(name for name in site.bucket.files if CUT in name))
    monkeypatch.setattr(
        site.bucket, "_respond", lambda *args: (status, b"", "") if (found := respond(*args))[0] == 404 else found
    )
    site.run_pass()
    assert [each.first for each in site.job.run().cut.databases] == [each.first for each in before.databases]


def test_an_idle_run_saves_again_what_a_replaced_manifest_lacks(site):
    job = start_backup_job(Archive(open_store(LOCATION)), site.db.storage.cluster, require_existing=False)
    job.run()
    saved = set(site.bucket.files)
    write(site.db, page=b"lost")
    job.run()
    lost = Archive(open_store(LOCATION)).manifest.number
    for name in site.bucket.files.keys() - saved:
        site.bucket.remove(name)
    other = Archive(open_store(LOCATION))
    while other.manifest.number < lost:  # a prune also publishes manifests without saving transactions
        other.publish(lambda old: replace(old, pruned=time.time()))
    assert job.run().last == Archive(open_store(LOCATION)).manifest.last == site.db.lastTransaction()
