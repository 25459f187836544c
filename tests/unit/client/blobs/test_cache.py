"""BlobDirectory: a missing blob is downloaded once, however many threads or processes request it."""

from __future__ import annotations

import errno
import os
import stat
import subprocess
import threading
from collections.abc import Callable
from pathlib import Path
from unittest import mock

import pytest
import ZODB
from raftstorage.client.blobs import BlobDirectory, cache
from raftstorage.client.blobs.layout import CacheLayout
from raftstorage.client.errors import BlobDirectoryFull, ClientDisconnected, WrongCluster
from ZEO.ClientStorage import BlobCacheLayout
from ZODB.blob import Blob, BlobFile
from ZODB.FileStorage import FileStorage
from ZODB.utils import p64

from tests.unit.client.blobs.directories import CLUSTER, SERIAL, FakeDownloader, committed_oids, stray_files


def test_a_missing_blob_is_downloaded_once_and_is_read_only(
    opened: Callable[..., BlobDirectory], remote: FakeDownloader
) -> None:
    blobs = opened()
    path = blobs.load(p64(1), SERIAL)
    assert path == blobs.load(p64(1), SERIAL)
    assert path.read_bytes() == b"\1" * 100
    assert not path.stat().st_mode & (stat.S_IWUSR | stat.S_IWGRP | stat.S_IWOTH)
    with blobs.open(p64(1), SERIAL) as file:
        assert file.read() == b"\1" * 100
    with blobs.open(p64(1), SERIAL, Blob()) as file:
        assert isinstance(file, BlobFile)
    assert remote.requested == [1]


def test_another_process_finds_a_downloaded_blob(
    opened: Callable[..., BlobDirectory], remote: FakeDownloader
) -> None:
    opened().load(p64(1), SERIAL)
    opened().load(p64(1), SERIAL)
    assert remote.requested == [1]


def test_concurrent_threads_download_a_blob_once(
    opened: Callable[..., BlobDirectory], remote: FakeDownloader
) -> None:
    blobs = opened()
    barrier = threading.Barrier(8)
    remote.before = lambda: resume.wait(60)
    resume = threading.Event()
    paths = []

    def load() -> None:
        barrier.wait(60)
        paths.append(blobs.load(p64(1), SERIAL))

    threads = [threading.Thread(target=load) for _ in range(8)]
    for thread in threads:
        thread.start()
    resume.set()
    for thread in threads:
        thread.join(60)
    assert len(paths) == 8
    assert remote.requested == [1]


def test_waiting_threads_share_the_error_and_the_next_call_retries(
    opened: Callable[..., BlobDirectory], remote: FakeDownloader
) -> None:
    blobs = opened()
    first, resume = threading.Event(), threading.Event()

    def fail() -> None:
        first.set()
        assert resume.wait(60)
        raise ClientDisconnected("nobody is there")

    remote.before = fail
    errors = []

    def load() -> None:
        try:
            blobs.load(p64(1), SERIAL)
        except ClientDisconnected as error:
            errors.append(str(error))

    threads = [threading.Thread(target=load) for _ in range(4)]
    threads[0].start()
    assert first.wait(60)
    for thread in threads[1:]:
        thread.start()
    resume.set()
    for thread in threads:
        thread.join(60)
    assert errors == ["nobody is there"] * 4
    remote.before = lambda: None
    assert blobs.load(p64(1), SERIAL).read_bytes() == b"\1" * 100


def test_a_waiting_thread_takes_over_an_interrupted_download(
    opened: Callable[..., BlobDirectory], remote: FakeDownloader
) -> None:
    blobs = opened()
    first, resume = threading.Event(), threading.Event()

    def interrupt() -> None:
        remote.before = lambda: None
        first.set()
        assert resume.wait(60)
        raise KeyboardInterrupt

    remote.before = interrupt
    paths: list[Path] = []

    def interrupted() -> None:
        with pytest.raises(KeyboardInterrupt):
            blobs.load(p64(1), SERIAL)

    threads = [
        threading.Thread(target=interrupted),
        threading.Thread(target=lambda: paths.append(blobs.load(p64(1), SERIAL))),
    ]
    threads[0].start()
    assert first.wait(60)
    threads[1].start()
    resume.set()
    for thread in threads:
        thread.join(60)
    assert [path.read_bytes() for path in paths] == [b"\1" * 100]


def test_two_processes_fetch_one_blob_once(opened: Callable[..., BlobDirectory], tmp_path: Path) -> None:
    slow, quick = FakeDownloader(), FakeDownloader()
    one, other = opened(fetch=slow), opened(fetch=quick)
    started, resume = threading.Event(), threading.Event()
    slow.before = lambda: (started.set(), resume.wait(60))
    threads = [threading.Thread(target=blobs.load, args=(p64(1), SERIAL)) for blobs in (one, other)]
    threads[0].start()
    assert started.wait(60)
    threads[1].start()
    resume.set()
    for thread in threads:
        thread.join(60)
    assert (slow.requested, quick.requested) == ([1], [])


def test_a_hung_process_blocks_others_only_until_the_lock_timeout(opened: Callable[..., BlobDirectory]) -> None:
    slow, quick = FakeDownloader(), FakeDownloader()
    one, other = opened(fetch=slow), opened(fetch=quick, lock_timeout=0.1)
    started, resume = threading.Event(), threading.Event()
    slow.before = lambda: (started.set(), resume.wait(60))
    thread = threading.Thread(target=one.load, args=(p64(1), SERIAL))
    thread.start()
    assert started.wait(60)
    path = other.load(p64(1), SERIAL)
    with path.open("rb") as file:
        resume.set()
        thread.join(60)  # the slow download replaces the file with its own copy
        assert file.read() == path.read_bytes() == b"\1" * 100
    assert quick.requested == [1]


def test_a_failed_download_leaves_no_files(
    opened: Callable[..., BlobDirectory], remote: FakeDownloader, tmp_path: Path
) -> None:
    blobs = opened()

    def fail() -> None:
        raise ClientDisconnected("half of it")

    remote.after = fail
    with pytest.raises(ClientDisconnected):
        blobs.load(p64(1), SERIAL)
    assert stray_files(tmp_path / "blobs") == []
    assert committed_oids(tmp_path / "blobs") == []


@pytest.mark.parametrize("number", [errno.ENOSPC, errno.EDQUOT])
def test_a_full_disk_raises_and_leaves_no_files(
    opened: Callable[..., BlobDirectory], remote: FakeDownloader, tmp_path: Path, number: int
) -> None:
    blobs = opened()

    def full() -> None:
        raise OSError(number, os.strerror(number))

    remote.after = full
    with pytest.raises(
        BlobDirectoryFull, match=r"no space left in the blob directory .*blobs.* object 0000000000000001"
    ):
        blobs.load(p64(1), SERIAL)
    assert stray_files(tmp_path / "blobs") == []


@pytest.mark.integration
def test_a_real_full_disk(opened: Callable[..., BlobDirectory], tmp_path: Path) -> None:
    disk = tmp_path / "disk"
    disk.mkdir()
    mounted = subprocess.run(
        ["mount", "-t", "tmpfs", "-o", "size=1m", "tmpfs", str(disk)], capture_output=True, text=True
    )
    if mounted.returncode:
        pytest.skip(f"cannot mount a file system: {mounted.stderr.strip()}")
    try:
        blobs = opened(disk, fetch=FakeDownloader(600_000))
        kept = blobs.load(p64(1), SERIAL)
        with pytest.raises(BlobDirectoryFull):
            blobs.load(p64(2), SERIAL)
        source = tmp_path / "source"
        source.write_bytes(bytes(600_000))
        with pytest.raises(BlobDirectoryFull):
            blobs.stage(p64(3), str(source))
        assert source.stat().st_size == 600_000  # the application keeps its file
        assert committed_oids(disk) == [1]
        assert stray_files(disk) == []
        kept.unlink()
        assert blobs.load(p64(2), SERIAL).stat().st_size == 600_000
        blobs.close()
    finally:
        subprocess.run(["umount", "-l", str(disk)], check=True)


# ---- cluster, timeline and layout markers ---------------------------------------------------------------------


def test_a_directory_of_another_cluster_is_refused(opened: Callable[..., BlobDirectory], tmp_path: Path) -> None:
    opened().load(p64(1), SERIAL)
    with pytest.raises(WrongCluster, match=f"another database .id {CLUSTER}, not {'cd' * 16}"):
        opened(cluster="cd" * 16)
    assert committed_oids(tmp_path / "blobs") == [1]


@pytest.mark.parametrize("marked", [True, False], ids=["whole", "copied without .layout"])
def test_a_file_storage_directory_is_not_used_as_a_cache(
    opened: Callable[..., BlobDirectory], tmp_path: Path, remote: FakeDownloader, marked: bool
) -> None:
    home = tmp_path / "blobs"
    db = ZODB.DB(FileStorage(str(tmp_path / "Data.fs"), blob_dir=str(home)))
    with db.transaction() as connection:
        connection.root()["picture"] = blob = Blob(b"a picture")
    tid = db.lastTransaction()
    db.close()
    if not marked:
        (home / ".layout").unlink()
    with pytest.raises(
        ValueError, match=r"a FileStorage's blobs .* Use an empty directory, or .* shared_blob_dir"
    ):
        opened(size=10)
    assert not (home / ".cluster").exists()
    assert opened(shared=True).load(blob._p_oid, tid).read_bytes() == b"a picture"
    assert remote.requested == []


@pytest.mark.parametrize("can_sync", [True, False])
def test_each_marker_of_a_lasting_directory_is_synced_once(opened, home, tmp_path, monkeypatch, can_sync):
    def mock_sync(descriptor):
        (path,) = (each for each in tmp_path.rglob("*") if os.path.samestat(each.stat(), os.fstat(descriptor)))
        synced.append((path.name if path.parent == home else "staged", path.read_text()))
        if not can_sync:
            raise OSError(errno.EINVAL, "Invalid argument")

    synced = []
    monkeypatch.setattr(cache, "sync", mock_sync)
    opened(tmp_path / "temporary", is_temporary=True).check_timeline("first", ())
    for timeline in ("first", "first", "second"):
        opened().check_timeline(timeline, ["first"])
    layout = (home / ".layout").read_text()
    assert synced == [(".cluster", CLUSTER), (".layout", layout), (".history", "first"), ("staged", "second")]


def test_a_marker_left_empty_by_a_power_failure_is_rewritten(
    opened: Callable[..., BlobDirectory], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cache, "MARKER_WRITE_TIMEOUT_SECONDS", 0.0, raising=False)
    opened().load(p64(1), SERIAL)
    for name in (".cluster", ".layout"):
        (tmp_path / "blobs" / name).write_text("")
    assert opened().load(p64(1), SERIAL).exists()
    assert (tmp_path / "blobs" / ".cluster").read_text() == CLUSTER


@pytest.mark.parametrize("name", [".cluster", ".layout", ".history"])
def test_a_marker_that_is_a_dangling_link_is_refused(opened, tmp_path, name):
    opened().check_timeline("first", ())
    marker, target = tmp_path / "blobs" / name, tmp_path / "target"
    marker.rename(target)
    marker.symlink_to(target)
    opened().check_timeline("first", ())
    target.unlink()
    with pytest.raises(OSError, match="dangling symbolic link"):
        opened().check_timeline("first", ())
    assert not target.exists()


def test_the_cache_layout_matches_zeo(opened: Callable[..., BlobDirectory], tmp_path: Path) -> None:
    for number in (0, 1, 996, 997, 123_456_789):
        names = [layout.getBlobFilePath(p64(number), SERIAL) for layout in (CacheLayout(), BlobCacheLayout())]
        assert names[0] == names[1]
    opened()
    assert (tmp_path / "blobs" / ".layout").read_text() == "zeocache"


def test_a_shared_directory_uses_the_file_storage_layout(
    opened: Callable[..., BlobDirectory], tmp_path: Path, remote: FakeDownloader
) -> None:
    from ZODB.blob import FilesystemHelper

    helper = FilesystemHelper(str(tmp_path / "blobs"))
    helper.create()
    path = Path(helper.getBlobFilename(p64(1), SERIAL))
    path.parent.mkdir(parents=True)
    path.write_bytes(b"as it was")
    blobs = opened(shared=True, size=1)
    assert blobs.load(p64(1), SERIAL).read_bytes() == b"as it was"
    assert blobs.load(p64(2), SERIAL) == Path(helper.getBlobFilename(p64(2), SERIAL))
    assert remote.requested == [2]
    assert len(list((tmp_path / "blobs").rglob("*.blob"))) == 2  # the size limit applies only to a cache


def test_a_new_directory_can_be_opened_concurrently(tmp_path: Path) -> None:
    start = threading.Barrier(8)
    found: list[object] = []

    def open_it() -> None:
        start.wait(60)
        try:
            found.append(BlobDirectory(tmp_path / "blobs", CLUSTER, FakeDownloader()))
        except Exception as error:
            found.append(error)

    threads = [threading.Thread(target=open_it) for _ in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(60)
    assert [each for each in found if not isinstance(each, BlobDirectory)] == []
    for each in found:
        assert isinstance(each, BlobDirectory)
        each.close()
        each.close()


def test_existing_files_can_be_loaded_after_close(opened: Callable[..., BlobDirectory]) -> None:
    blobs = opened()
    path = blobs.load(p64(1), SERIAL)
    blobs.close()
    assert blobs.load(p64(1), SERIAL) == path
    with pytest.raises(ClientDisconnected):
        blobs.load(p64(2), SERIAL)


def test_a_directory_follows_its_timeline_and_rejects_an_unrelated_timeline(
    opened: Callable[..., BlobDirectory],
) -> None:
    """A database that is bootstrapped again may have the same cluster id."""
    opened().check_timeline("", ())
    for history, past in (("one", ()), ("one", ()), ("two", ("zero", "one"))):
        opened().check_timeline(history, past)
    with pytest.raises(WrongCluster, match="of timeline two, but the database is on timeline three"):
        opened().check_timeline("three", ("one",))
    opened().check_timeline("two", ())


def test_publishing_survives_the_removal_of_the_empty_parent(opened, tmp_path):
    blobs, replace = opened(), Path.replace
    (source := tmp_path / "source").write_bytes(b"data")
    staged = blobs.stage(p64(1), str(source))

    def remove_parent_once(path, target):
        if mock_replace.call_count == 1:
            target.parent.rmdir()
        return replace(path, target)

    with mock.patch.object(Path, "replace", autospec=True, side_effect=remove_parent_once) as mock_replace:
        blobs.publish(staged, p64(1), SERIAL)
    assert blobs.load(p64(1), SERIAL).read_bytes() == b"data"


def test_a_marker_that_cannot_be_written_is_removed(tmp_path):
    with mock.patch.object(
        cache, "os", mock.Mock(wraps=os, **{name: getattr(os, name) for name in dir(os) if name.startswith("O_")})
    ) as mock_os:
        mock_os.write.side_effect = OSError(errno.ENOSPC, "full")
        with pytest.raises(OSError, match="full"):
            cache._read_or_create_marker(tmp_path / ".cluster", CLUSTER, None)
    assert not (tmp_path / ".cluster").exists()
