"""Imports more blobs than the nodes' disks hold."""

from __future__ import annotations

import filecmp
import time
from contextlib import closing
from pathlib import Path
from urllib.request import urlopen

import ZODB
from prometheus_client.parser import text_string_to_metric_families
from raftstorage.ops.local import LocalCluster
from ZODB.blob import Blob
from ZODB.FileStorage import FileStorage

from tests.campaigns.nemesis.disk import SmallDisk
from tests.campaigns.tier.setting import MB, content, setting

BLOB_BYTES = 4 * MB
MAX_SNAPSHOT_BYTES, MAX_DATABASE_BYTES = 50 * MB, 100 * MB
RECLAIM_TIMEOUT_SECONDS = 120


class SmallDiskCluster(LocalCluster):
    def node_directory(self, i: int) -> Path:
        return self.directory.parent / f"disk-{i}" / "node"


def capacity(megabytes: int = 4000, disk_megabytes: int = 1000, directory: Path = Path("/var/tmp")) -> None:  # noqa: S108
    """Import blobs into nodes with small disks, export them again, and add a node. Requires root for tmpfs."""
    with setting(directory) as s:
        source, exported = s.directory / "source", s.directory / "exported"
        source.mkdir()
        exported.mkdir()
        with closing(ZODB.DB(FileStorage(str(source / "Data.fs"), blob_dir=str(source / "blobs")))) as db:
            for number in range(megabytes * MB // BLOB_BYTES):
                with db.transaction() as connection:
                    connection.root()[number] = Blob(content(number, BLOB_BYTES))
        for i in range(4):
            disk = SmallDisk(s.directory / f"disk-{i}", disk_megabytes * MB)
            disk.mount()
            s.callback(disk.unmount)
        cluster = s.start_cluster(SmallDiskCluster)
        offloader = s.start_offloader()  # with the default --after, so that only low disk space moves young blobs
        began = time.monotonic()
        s.run("import", source / "Data.fs", "--blob-dir", source / "blobs", "--cluster", cluster.addresses)
        seconds = time.monotonic() - began
        s.check(
            offloader.poll() is None, f"imported {megabytes} MB into {disk_megabytes} MB disks in {seconds:.0f} s"
        )
        s.blobs("offload", "--after", "0")
        s.run("export", exported / "Data.fs", "--blob-dir", exported / "blobs", "--cluster", cluster.addresses)
        names = [sorted(path.relative_to(each) for path in each.rglob("*.blob")) for each in (source, exported)]
        is_same = all(
            filecmp.cmp(source / name, exported / name, shallow=False) for name in (*names[0], "Data.fs")
        )
        s.check(
            is_same and names[0] == names[1], f"the exported Data.fs and its {len(names[1])} blobs are identical"
        )

        deadline = time.monotonic() + RECLAIM_TIMEOUT_SECONDS
        while (size := max(cluster.status(i, 30).database_bytes for i in range(3))) > MAX_SNAPSHOT_BYTES:
            if time.monotonic() > deadline:
                break
            time.sleep(1.0)
        s.check(size <= MAX_DATABASE_BYTES, f"the largest database has {size / MB:.1f} MB, apart from its log")
        new = cluster.grow()
        last = cluster.status(cluster.leader(60), 30).last_tid
        while cluster.status(new, 30).last_tid < last:
            time.sleep(0.2)
        received = _received_snapshot_bytes(cluster, new)
        s.check(0 < received <= MAX_SNAPSHOT_BYTES, f"a new node joined with a snapshot of {received / MB:.1f} MB")


def _received_snapshot_bytes(cluster: LocalCluster, i: int) -> float:
    with urlopen(f"http://{cluster.metrics_address(i)}/metrics", timeout=30) as response:
        families = text_string_to_metric_families(response.read().decode())
    return sum(
        sample.value
        for family in families
        for sample in family.samples
        if sample.name == "raftstorage_node_snapshot_bytes_total" and sample.labels["direction"] == "received"
    )
