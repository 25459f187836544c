"""A continuous backup is replaced while it still runs, as on a machine that Kubernetes takes for dead.

The old job stalls before one of its requests to the mock bucket, while the new job saves, cleans up and prunes. It
then continues, with or without the cluster. `--thorough` stalls it before each request of a pass in turn.
"""

import itertools
import os
from contextlib import closing, suppress
from functools import partialmethod
from unittest.mock import Mock

import pytest
from raftstorage.client.backup.archive import Archive
from raftstorage.client.backup.locations import open_store
from raftstorage.client.backup.storage import BackupStorage
from raftstorage.client.backup.stores import BackupError
from raftstorage.client.cluster import Cluster
from raftstorage.client.errors import ClientDisconnected
from raftstorage.ops.backups.backup_set import BackupSet
from raftstorage.ops.backups.prune import Retention
from raftstorage.ops.backups.verify import verify
from raftstorage.proto.stores.bucket import BucketStore
from ZODB.blob import Blob

from tests.unit.node.databases import write
from tests.unit.ops.backups.comparison import digest
from tests.unit.ops.backups.simulated_time import DAY
from tests.unit.ops.backups.traffic import LOCATION, Site

pytestmark = pytest.mark.integration

REQUESTS = ("create", "open_writer", "move_in", "read", "stream", "stat", "files", "remove")
KEEP = Retention(days=1)


def run_stalled_pass(site, old_job, stall_at, on_stall):
    """Run a pass of the old job, and call `on_stall` before its request `stall_at`. Returns its request count."""
    numbers = itertools.count()

    def send(store, request, *arguments, **options):
        if next(numbers) == stall_at:
            patch.undo()
            on_stall(patch)
        return request(store, *arguments, **options)

    site.clock.advance(2 * DAY)  # a cleanup and a prune are due
    write(site.db, upload=Blob(os.urandom(100)))
    with pytest.MonkeyPatch.context() as patch, suppress(BackupError, ClientDisconnected):
        for name in REQUESTS:
            patch.setattr(BucketStore, name, partialmethod(send, getattr(BucketStore, name)))
        old_job.run()
    return next(numbers)


def check_backup(site, blob_dir):
    """The backup is intact, and its latest state has every commit."""
    last = site.db.lastTransaction()
    assert verify(Archive(open_store(LOCATION))) == []
    assert BackupSet(open_store(LOCATION)).resolve(None)[0].point == last
    with closing(BackupStorage(LOCATION, blob_dir=str(blob_dir))) as saved:
        assert digest(saved, last) == digest(site.db.storage, last)


@pytest.mark.parametrize("reaches_cluster", [True, False], ids=["returns", "reaches only the bucket"])
@pytest.mark.parametrize("stall_seconds", [60, 2 * DAY], ids=["a minute", "two days"])
def test_the_old_job_does_no_harm(stall_seconds, reaches_cluster, tmp_path, rng, pytestconfig):
    def run_new_job(patch):
        for seconds in (5, stall_seconds):
            site.run_pass(seconds)
        if not reaches_cluster:
            patch.setattr(Cluster, "run", Mock(side_effect=ClientDisconnected("a mock partition")))

    stalls = Mock(side_effect=run_new_job)
    with Site(tmp_path) as site:
        site.db = site.hosting.database(blob_dir=tmp_path / "blobs")
        (_, old_job), (_, site.job) = site.start_job(KEEP), site.start_job(KEEP)
        for _ in range(2):  # the second pass has something to delete
            requests = range(run_stalled_pass(site, old_job, None, None))
        for stall_at in requests if pytestconfig.getoption("thorough") else rng.sample(requests, 2):
            run_stalled_pass(site, old_job, stall_at, stalls)
            check_backup(site, tmp_path / "saved")
        site.run_pass()
        check_backup(site, tmp_path / "saved")
    assert stalls.called
