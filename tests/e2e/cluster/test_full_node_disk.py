"""A node's disk fills up under load, or is full at startup. These tests need root to mount a small file system."""

from __future__ import annotations

import random
import re
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest
import ZODB
from persistent.mapping import PersistentMapping
from raftstorage.client import StorageFull
from raftstorage.ops.admin.verify import verify
from ZODB.blob import Blob

from tests.campaigns.nemesis.disk import SmallDisk
from tests.support.membership import transfer_leadership
from tests.support.network import NetworkError

if TYPE_CHECKING:
    from raftstorage.ops.local import LocalCluster

FOLLOWER = 2
DISK = 40 << 20  # too small for a normal log segment, so the node uses smaller ones
SIZE = 1 << 20
SECONDS = 120.0
EXIT_FATAL = 70


@pytest.fixture
def small(disk_directory: Path) -> Iterator[SmallDisk]:
    """The disk that holds the follower's directory."""
    disk = SmallDisk(disk_directory / "cluster" / f"node-{FOLLOWER + 1}", DISK)
    try:
        disk.mount()
    except NetworkError as error:
        pytest.skip(f"cannot mount a file system: {error}")
    yield disk
    disk.unmount()


def test_follower_with_a_full_disk_exits_and_recovers_without_affecting_clients(
    small: SmallDisk,
    start_cluster: Callable[..., LocalCluster],
    open_storage: Callable[..., Any],
    wait_for: Callable[..., Any],
    disk_directory: Path,
    rng: random.Random,
) -> None:
    cluster = start_cluster()
    transfer_leadership(cluster, 0)
    writer, reader = (
        ZODB.DB(open_storage(cluster.addresses, blob_dir=disk_directory / name, consistency="linearizable"))
        for name in ("writer", "reader")
    )
    acknowledged: list[bytes] = []

    def work(times: int) -> None:
        """Commit objects with blobs, and load each with another client."""
        for _ in range(times):
            number, data = len(acknowledged), rng.randbytes(SIZE)
            with writer.transaction() as connection:
                connection.root()[number] = {"blob": Blob(data), "number": number}
            acknowledged.append(data)
            check(number)

    def check(number: int) -> None:
        with reader.transaction() as connection:
            found = connection.root()[number]
            assert found["number"] == number
            with found["blob"].open() as file:
                assert file.read() == acknowledged[number]

    work(2)
    small.fill()
    wait_for(
        lambda: any("disk" in each for each in cluster.status(FOLLOWER).problems),
        "the follower to report its disk",
    )
    while cluster.is_running(FOLLOWER):
        work(1)
    assert cluster.wait_exit(FOLLOWER) == EXIT_FATAL
    log = cluster.log_path(FOLLOWER).read_text()
    assert "fatal: [Errno 28] No space left on device" in log
    assert f"The disk of {cluster.node_directory(FOLLOWER)} is full: free up space " in log
    assert "df -i shows free inodes" in log
    work(2)
    small.make_room()
    cluster.start(FOLLOWER)
    work(2)
    verdict = verify(cluster.addresses.split(","), tid=None, references=True, timeout=SECONDS)
    assert verdict.ok, verdict
    for number in range(len(acknowledged)):
        check(number)
    assert not any(cluster.status(FOLLOWER).problems)
    # Failed writes left no files behind: the follower has only the kinds of files that the others have.
    mine, others = (
        {re.sub(r"[0-9a-f]{6,}", "*", path.name) for path in cluster.node_directory(i).rglob("*")}
        for i in (FOLLOWER, 1)
    )
    mine -= {"commit-hint", "commit-hint.tmp"}  # each node saves its hint in its own time, under these two names
    assert mine - others <= {"LOG.old.*", "*.sst", "format"}, "only a restart may add files"


def test_a_node_that_starts_on_a_full_disk_can_be_packed(
    disk_directory: Path, start_cluster: Callable[..., LocalCluster], open_storage: Callable[..., Any]
) -> None:
    disk = SmallDisk(disk_directory / "cluster" / "node-1", 10 * DISK)
    try:
        disk.mount()
    except NetworkError as error:
        pytest.skip(f"cannot mount a file system: {error}")
    try:
        cluster = start_cluster(1)
        storage = open_storage(cluster.addresses)
        db = ZODB.DB(storage)
        for number in range(100):
            with db.transaction() as connection:
                connection.root()["number"] = number
                connection.root()["data"] = random.randbytes(SIZE)
        cluster.kill(0)
        disk.fill()
        cluster.start(0)
        with db.transaction() as connection:
            assert connection.root()["number"] == 99
        db.pack()
        with db.transaction() as connection:
            connection.root()["number"] = 100
        db.close()
        cluster.kill(0)
    finally:
        disk.unmount()


def test_a_fast_writer_is_refused_before_the_disk_is_full(
    disk_directory: Path, open_storage: Callable[..., Any], rng: random.Random
) -> None:
    disk = SmallDisk(disk_directory / "small", 6 * DISK)
    try:
        disk.mount()
    except NetworkError as error:
        pytest.skip(f"cannot mount a file system: {error}")
    try:
        db = ZODB.DB(open_storage(f"embedded:{disk.path / 'database'}", wait_timeout=1.0))
        data = rng.randbytes(8 * SIZE)
        number = 0
        with pytest.raises(StorageFull):
            for number in range(100):
                with db.transaction() as connection:
                    connection.root()[number] = PersistentMapping(data=data)
        with db.transaction() as connection:
            assert len(connection.root()) == number > 5
        db.close()
    finally:
        disk.unmount()


def test_a_small_database_that_is_opened_on_a_full_disk_can_be_packed_and_closed(
    disk_directory: Path, open_storage: Callable[..., Any], wait_for: Callable[..., Any]
) -> None:
    disk = SmallDisk(disk_directory / "small", 6 * DISK)
    try:
        disk.mount()
    except NetworkError as error:
        pytest.skip(f"cannot mount a file system: {error}")
    directory = disk.path / "database"
    try:
        for is_full in (False, True):
            db = ZODB.DB(open_storage(f"embedded:{directory}", wait_timeout=1.0))
            if is_full:
                with pytest.raises(StorageFull), db.transaction() as connection:
                    connection.root()["more"] = 1
                db.pack()
            for number in range(0 if is_full else 10):
                with db.transaction() as connection:
                    connection.root()["data"] = random.randbytes(SIZE // 16)
                    connection.root()["number"] = number
            wait_for(lambda: is_full or (directory / "spare").exists(), "the ballast file")  # noqa: B023
            with db.transaction() as connection:
                assert connection.root()["number"] == 9
            db.close()
            disk.fill()
    finally:
        disk.unmount()
