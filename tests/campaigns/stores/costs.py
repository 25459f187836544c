"""Counts what an old bucket and a failing backup cost, with a proxy in front of MinIO."""

import os
import time
from contextlib import closing, nullcontext
from unittest.mock import patch

from raftstorage.client import Blob
from raftstorage.client import open as open_database
from raftstorage.client.backup.locations import open_store
from raftstorage.ops.backups.backup_set import BackupSet
from raftstorage.ops.backups.set_job import BackupSetJob
from raftstorage.ops.local import LocalCluster

from tests.campaigns.stores.procedures import TIMEOUT_SECONDS, read_history
from tests.campaigns.tier.setting import content
from tests.support.polling import wait_for
from tests.unit.ops.backups.object_store import Fault, ObjectStore

BUCKET, LOCATION = "backups", "s3://backups/site"
PASS_SECONDS, PASSES = 5, 120
BLOBS, MAX_UPLOADS, MAX_RECOVERY_SECONDS = 10, 30, 120


def start_proxy(work, server):
    proxy = work.enter_context(closing(ObjectStore(behind=("127.0.0.1", server.port))))
    proxy.creating = nullcontext()  # other requests must overtake a slow listing
    os.environ["AWS_ENDPOINT_URL"] = proxy.url
    return proxy


def check_markers(work, server, arguments):
    def measure(function, *words):
        """Return the number of listings, and the server's CPU seconds."""
        proxy.requests.clear()
        before = server.read_cpu_seconds()
        function(*words)
        return sum("list-type" in each.path for each in proxy.requests), server.read_cpu_seconds() - before

    def run_pass():
        nonlocal now
        now += PASS_SECONDS
        with db.transaction() as connection:
            connection.root["time"] = now
        with patch.object(time, "time", lambda: now):  # the counts must not depend on the machine's speed
            assert not job.run().errors

    server.create_bucket(BUCKET, versioned=True)
    proxy, now, markers = start_proxy(work, server), time.time(), 0
    cluster = work.enter_context(LocalCluster(1, work.directory / "cluster"))
    backups = BackupSet(open_store(LOCATION), skip_corrupt=True)
    with (
        open_database(cluster.addresses) as db,
        BackupSetJob(backups, cluster.addresses, TIMEOUT_SECONDS, stays_connected=True) as job,
    ):
        run_pass()
        for total in (0, arguments.markers // 10):
            server.add_delete_markers(BUCKET, "site", range(markers, markers := total))
            listings, seconds = zip(*(measure(run_pass) for _ in range(PASSES)), strict=True)
            print(
                f"{markers:,} markers, {PASSES} passes: {sum(listings)} listings in {sum(map(bool, listings))} "
                f"passes. MinIO's CPU seconds: {sum(seconds):.1f} in all, {sorted(seconds)[PASSES // 2]:.2f} in "
                f"the median pass, {max(seconds):.1f} in the longest",
                flush=True,
            )
    server.add_delete_markers(BUCKET, "site", range(markers, arguments.markers))
    restored = work.directory / "restored"
    for name, options in (("backup list", ()), ("restore --all", ("--dir", restored))):
        listings, seconds = measure(work.run, *name.split(), LOCATION, *options)
        work.check(True, f"{arguments.markers:,} markers, {name}: {listings} listings, {seconds:.0f} CPU seconds")
    expected = read_history(cluster.addresses, work.directory / "read")
    work.check(read_history(f"embedded:{restored}", work.directory / "blobs") == expected, "the restore is exact")


def check_uploads(work, server, arguments):
    def is_current():
        cut = BackupSet(open_store(LOCATION)).latest_cut()
        return cut and cut.last == db.storage.lastTransaction()

    server.create_bucket(BUCKET, locked=True)
    proxy, limit = start_proxy(work, server), 1 << 20  # nginx's default
    proxy.choose_fault = lambda request: Fault(413, "EntityTooLarge") if request.size > limit else None
    cluster = work.enter_context(LocalCluster(1, work.directory / "cluster", options={"backup": LOCATION}))
    db = work.enter_context(open_database(cluster.addresses, blob_dir=work.directory / "blobs"))
    wait_for(is_current, "the first backup", TIMEOUT_SECONDS, interval=1)
    with db.transaction() as connection:
        connection.root["blobs"] = [Blob(content(number, 1000)) for number in range(BLOBS)]
        connection.root["rejected"] = Blob(content(BLOBS, limit + 1))
    time.sleep(arguments.failing_seconds)
    rejected = sum(each.size > limit for each in proxy.requests)
    proxy.choose_fault, begun = lambda _: None, time.monotonic()
    wait_for(is_current, "the recovery", TIMEOUT_SECONDS, interval=1)
    seconds = time.monotonic() - begun
    versions = server.client().list_object_versions(Bucket=BUCKET, Prefix="site/blobs/")["Versions"]
    uploads = sum(each["Size"] < limit for each in versions)
    work.check(
        rejected and uploads <= MAX_UPLOADS, f"{uploads} uploads of {BLOBS} blobs in {rejected} failed passes"
    )
    work.check(seconds <= MAX_RECOVERY_SECONDS, f"the backup was current {seconds:.0f} s after the cause had gone")
    work.run("backup", "verify", LOCATION)
