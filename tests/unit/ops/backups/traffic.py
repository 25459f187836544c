"""Counts the requests and bytes of `backup --all --follow` in a mock bucket, under a mock clock."""

import os
import time
from collections import Counter
from contextlib import ExitStack, contextmanager

import pytest
from persistent.mapping import PersistentMapping
from raftstorage.client.backup import archive, segment
from raftstorage.client.backup.locations import open_store
from raftstorage.ops.backups import compaction
from raftstorage.ops.backups.backup_set import BackupSet
from raftstorage.ops.backups.cleanup import GRACE_SECONDS
from raftstorage.ops.backups.set_job import BackupSetJob
from raftstorage.proto.tids import timestamp_tid

from tests.support.in_process import SECONDS, start_nodes
from tests.support.mock_bucket import Bucket, serve_bucket
from tests.unit.node.databases import Hosting, write
from tests.unit.ops.backups.simulated_time import DAY, SimulatedTime

LOCATION = "s3://backups/site"
PASS_SECONDS = 5


class Site(ExitStack):
    """One node with some named databases, and its backup job. Only the default database gets commits."""

    def __init__(self, directory, databases=(), key_file=None):
        super().__init__()
        with ExitStack() as stack:
            self.patch = stack.enter_context(pytest.MonkeyPatch.context())
            self.clock, self.bucket = SimulatedTime(self.patch, "2023-01-01"), Bucket()
            for name, value in stack.enter_context(serve_bucket(self.bucket)).items():
                self.patch.setenv(name, value)
            self.hosting = stack.enter_context(Hosting(stack.enter_context(start_nodes(directory / "nodes", 1))))
            for name in databases:
                self.hosting.catalog.create([name])
                write(self.hosting.database(name), page=b"")
            self.db, self.key_file = self.hosting.database(""), key_file
            self.push(stack.pop_all())
        self.backups, self.job = self.start_job()

    def start_job(self, keep=None):
        backups = BackupSet(open_store(LOCATION, self.key_file), skip_corrupt=True)
        job = BackupSetJob(backups, self.hosting.addresses, SECONDS, keep, stays_connected=True)
        return backups, self.enter_context(job)

    def run_pass(self, seconds=PASS_SECONDS, size=500):
        """Let `seconds` pass, commit `size` incompressible bytes unless that is 0, and run a pass of the job."""
        self.clock.set(max(self.clock.now + seconds, time.time()))
        if size:
            write(self.db, page=os.urandom(size))
        result = self.job.run()
        assert not result.errors, result.errors
        assert not result.warnings, result.warnings
        assert result.cut.databases[0].last == self.db.lastTransaction(), "the cut lacks the latest commit"

    def age(self, *, is_busy):
        """Make the backup a month old, with enough blobs in each database to fill the page of a listing.

        A busy backup also gets the superseded segments of its last six hours. Those and the blobs are mocks.
        """
        for days in (0, 16, 8, 4, 2):
            self.run_pass(days * DAY, (days or 32) << 16)
        for directory in ["site", *(f"site/databases/{each}" for each in self.backups.list_ids())]:
            for name in (os.urandom(32).hex() for _ in range(1000)):
                self.bucket.put(f"{directory}/blobs/{name[:2]}/{name}", b"blob")
        self.run_pass(GRACE_SECONDS + 600)
        for age in range(0, int(GRACE_SECONDS), PASS_SECONDS) if is_busy else ():
            for number in range(2):  # a pass writes a new segment and a merged one
                name = f"site/segments/{timestamp_tid(self.clock.now - age).hex()}-{number:08}.zst"
                self.bucket.put(name, b"segment", self.clock.now - age)

    def measure_day(self, passes, seconds=PASS_SECONDS, size=500):
        """Run some passes, and return the bucket's counts scaled to a day. `segments` is a part of `down`."""
        self.bucket.counts.clear()
        self.bucket.downloads.clear()
        for _ in range(passes):
            self.run_pass(seconds, size)
        segments = sum(size for name, size in self.bucket.downloads.items() if "/segments/" in name)
        counts = {**self.bucket.counts, "segments": segments}
        return Counter({kind: count * DAY / (passes * seconds) for kind, count in counts.items()})

    def grow(self, size):
        """Commit new objects with `size` incompressible bytes in total."""
        pages = (PersistentMapping(text=os.urandom(min(8192, size - start))) for start in range(0, size, 8192))
        write(self.db, **{str(self.db.lastTransaction()): PersistentMapping(enumerate(pages))})

    def count_reads(self, work):
        """Call `work`, and return the bytes that it has read from each segment, by the segment's name."""
        self.bucket.downloads.clear()
        work()
        found = self.bucket.downloads.items()
        return Counter({name.removeprefix("site/"): size for name, size in found if "/segments/" in name})

    @contextmanager
    def scale_down(self, factor):
        """Divide the sizes that decide about merges and reads, and leave out the daily checks."""
        with pytest.MonkeyPatch.context() as patch:
            for module, name in (
                (compaction, "MIN_SEGMENT_BYTES"),
                (compaction, "MAX_MERGE_BYTES"),
                (segment, "TAIL_BYTES"),
                (archive, "MAX_RETAINED_SEGMENT_BYTES"),
            ):
                patch.setattr(module, name, getattr(module, name) // factor)
            patch.setattr("raftstorage.ops.backups.job.BackupJob._check_files", lambda job: None)
            yield
