"""Follows the manual on each kind of bucket, with the printed policy and lifecycle rule."""

import json
import os
import re
import shlex
import time
from contextlib import closing
from unittest.mock import patch

import pytest
from raftstorage.client import Blob, ClientStorage
from raftstorage.client import open as open_database
from raftstorage.client.backup.locations import open_store
from raftstorage.ops.backups import cleanup
from raftstorage.ops.local import LocalCluster
from raftstorage.proto.stores.interface import BACKUP_KEY_VARIABLE, Refused, StoreError
from raftstorage.proto.stores.locations import open_blob_store

from tests.campaigns.tier.setting import content
from tests.support.ledger import run
from tests.support.manual import read_blocks
from tests.support.polling import wait_for
from tests.unit.ops.backups.comparison import digest

PAGE = "operations/object-stores.md"
#: The largest blob needs a multipart upload.
BLOB_SIZES = (1000, 100_000, 9 << 20)
TIMEOUT_SECONDS = 300


def check_store(work, server, _arguments):
    (rules,) = read_blocks(PAGE, "Lifecycle rules", "json")
    for kind in server.bucket_kinds:
        for bucket in (kind, f"{kind}-blobs"):
            server.create_bucket(bucket, versioned=kind == "versioned", locked=kind == "locked")
        if kind != "plain":
            server.client().put_bucket_lifecycle_configuration(
                Bucket=kind, LifecycleConfiguration=json.loads(rules)
            )
        with patch.dict(os.environ):
            check_bucket(work, server, kind)
    if "versioned" in server.bucket_kinds:
        check_lifecycle_rule(work, server)


def use_printed_policy(server, bucket, variable_prefix):
    (policy,) = read_blocks(PAGE, "Permissions", "json")
    key = server.create_limited_key(bucket, policy.replace("BUCKET", bucket).replace("PREFIX", "site"))
    os.environ.update({variable_prefix + name: f"{value}\n" for name, value in key.items()})  # as in a Secret
    return bool(key)


def choose_stores(work, server, kind):
    """Follow the advice of the stores' errors, and return the node options for the blob store."""
    blobs = f"{kind}-blobs"
    if kind not in server.conditional_kinds:
        with pytest.raises(StoreError, match="versioning") as refusal:
            open_store(f"s3://{kind}/trial").create("file", b"data")
        os.environ.update(re.findall(r"(\w+)=(disabled)", str(refusal.value)))
        with pytest.raises(StoreError, match="never had versioning"):
            open_blob_store(f"s3://{blobs}/trial").create("file", b"data")
        server.create_bucket(blobs := f"{kind}-plain-blobs")
        work.check(True, f"{kind}: no conditional PUT, so the backup takes the advice, and blobs are refused")
    if use_printed_policy(server, kind, "RAFTSTORAGE_BACKUP_"):
        server.client().put_object(Bucket=kind, Key="other/file", Body=b"data")
        other = open_store(f"s3://{kind}/other")
        assert other.names() == ["file"]
        for request in (other.stat, other.remove, lambda name: other.create(f"new-{name}", b"data")):
            with pytest.raises(Refused):
                request("file")
        work.check(True, f"{kind}: the printed policy limits the key to its prefix")
    use_printed_policy(server, blobs, "RAFTSTORAGE_BLOB_STORE_")
    return {"blob_store": f"s3://{blobs}/site", "offload_after": "1s"} if server.conditional_kinds else {}


def run_printed(page, heading, addresses, locations):
    """Run the commands of a section, with `locations` instead of the manual's buckets."""
    for line in read_blocks(f"operations/{page}", heading)[0].splitlines():
        words = shlex.split(re.sub(r"node-1:\S+", addresses, line))[1:]
        run(*(locations.get(word, word) for word in words))


def read_history(location, directory):
    """Return all records, and a digest of the latest state that includes the blobs."""
    with closing(ClientStorage(location, blob_dir=directory)) as storage:
        records = [(each.tid, each.oid, each.data) for transaction in storage.iterator() for each in transaction]
        return sorted(records), digest(storage, storage.lastTransaction())


def commit_blobs(db, first):
    for number, size in enumerate(BLOB_SIZES):
        with db.transaction() as connection:
            connection.root[str(number)] = Blob(content(first + number, size))


def check_bucket(work, server, kind):
    directory, backup, key = work.directory / kind, f"s3://{kind}/site", work.directory / f"{kind}.key"
    options = choose_stores(work, server, kind)
    run("backup", "keygen", key)
    os.environ[BACKUP_KEY_VARIABLE] = str(key)
    soon = time.strftime("%H:%M", time.gmtime(time.time() + 90))
    options |= {"backup": backup, "backup_key_file": key, "backup_keep": "7d", "upkeep_time": soon}
    with (
        LocalCluster(1, directory, options=options) as cluster,
        open_database(cluster.addresses, blob_dir=directory / "written") as db,
    ):

        def wait_for_jobs(names, since=0.0):
            def have_succeeded():
                jobs = cluster.status(0, timeout=TIMEOUT_SECONDS).upkeep.state.jobs
                assert not [job.last_error for job in jobs if job.last_error], jobs
                return names <= {job.name for job in jobs if job.last_success > since}

            wait_for(have_succeeded, f"the jobs {names}", TIMEOUT_SECONDS, interval=1)

        commit_blobs(db, 0)
        wait_for_jobs({"backup", "prune", "verify", "backup-try"})
        commit_blobs(db, 10)
        for _ in range(2):  # the first pass may have begun before the commits
            wait_for_jobs({"backup"}, since=time.time())
        (status,) = work.run("status", "--strict", "--cluster", cluster.addresses)["databases"]
        work.check(True, f"{kind}: the node has backed up, pruned and tested a restore, and is healthy")
        if blobs := options.get("blob_store"):
            locations = {"s3://bucket/site": blobs, "s3://other/site": backup}
            run_printed("blob-store.md", "Verify and repair", cluster.addresses, locations)
            work.check(status["offloaded_bytes"] > 0, f"{kind}: {status['offloaded_bytes']:,} bytes are offloaded")
        run_printed("backup.md", "Retention", cluster.addresses, {"s3://bucket/site": backup})
        own = {"s3://bucket/site": f"{backup}/own"}
        expected = read_history(cluster.addresses, directory / "read")
        run_printed("backup.md", "Run a backup yourself", cluster.addresses, own)
    run("restore", backup, "--all", "--dir", directory / "restored")
    restored = read_history(f"embedded:{directory}/restored", directory / "restored-blobs")
    work.check(restored == expected, f"{kind}: the restore has the same records and blobs")
    check_prune(work, server, kind, expected[1])


def check_prune(work, server, kind, expected_digest):
    directory, backup = work.directory / kind, f"s3://{kind}/site"
    with patch.object(cleanup, "GRACE_SECONDS", -1):
        for _ in range(2):  # the second prune deletes what the first has made obsolete
            run("backup", "prune", backup, "--keep", "0d")
    run("backup", "verify", backup)
    run("restore", backup, "--dir", directory / "pruned")
    is_exact = read_history(f"embedded:{directory}/pruned", directory / "pruned-blobs")[1] == expected_digest
    segments = len(list(open_store(backup).files("segments/")))
    work.check(is_exact and segments == 1, f"{kind}: a prune leaves {segments} segment, with the latest state")
    if kind != "plain":
        markers = server.client().list_object_versions(Bucket=kind, Prefix="site/segments/").get("DeleteMarkers")
        work.check(bool(markers), f"{kind}: the deletions have added delete markers")


def check_lifecycle_rule(work, server):
    """The rule must remove a marker whose version is gone. The version is deleted, because expiry takes days."""
    client, file = server.client(), {"Bucket": "versioned", "Key": "expired"}
    version = client.put_object(**file, Body=b"data")["VersionId"]
    client.delete_object(**file)
    client.delete_object(**file, VersionId=version)
    server.apply_lifecycle_rules()

    def is_removed():
        return "DeleteMarkers" not in client.list_object_versions(Bucket="versioned", Prefix="expired")

    wait_for(is_removed, "the removal of the marker", TIMEOUT_SECONDS, interval=1)
    work.check(bool(open_store("s3://versioned/site").names()), "the lifecycle rule has removed a delete marker")
