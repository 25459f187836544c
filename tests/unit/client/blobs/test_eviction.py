"""Eviction keeps a blob cache near its size limit."""

from __future__ import annotations

import errno
import os
import random
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from raftstorage.client.blobs import BlobDirectory, eviction
from raftstorage.client.blobs.cache import GROWTH_FILE
from raftstorage.client.blobs.eviction import evict_files
from raftstorage.client.locks import FileLock
from ZODB.utils import p64

from tests.unit.client.blobs.directories import SERIAL, FakeDownloader, committed_oids, stray_files


@pytest.fixture(autouse=True)
def short_idle_time(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(eviction, "MIN_IDLE_SECONDS", 0.0)


def lock_nothing(name: str) -> FileLock | None:
    read, write = os.pipe()
    os.close(write)
    path = Path(f"/proc/self/fd/{read}")

    class Lock(FileLock):
        def release(self) -> None:
            os.close(read)

    return Lock(path, read)


def load_in_order(blobs: BlobDirectory, *numbers: int) -> None:
    """Load the blobs, and set their timestamps so that the first is the least recently used."""
    for age, number in enumerate(reversed(numbers)):
        path = blobs.load(p64(number), SERIAL)
        used = time.time() - 1000 - age * 10
        os.utime(path, (used, used))


def test_the_least_recently_used_file_is_evicted_first(
    opened: Callable[..., BlobDirectory], tmp_path: Path
) -> None:
    blobs = opened()
    load_in_order(blobs, 1, 2, 3, 4, 5)
    blobs.load(p64(2), SERIAL)
    assert evict_files(tmp_path / "blobs", 300, lock_nothing, 0) == 300
    assert committed_oids(tmp_path / "blobs") == [2, 4, 5]
    assert evict_files(tmp_path / "blobs", 300, lock_nothing, 0) == 300
    assert evict_files(tmp_path / "blobs", 0, lock_nothing, 0) == 0
    assert committed_oids(tmp_path / "blobs") == []


def test_a_file_is_kept_while_another_process_replaces_it(opened, remote, tmp_path):
    """The download and the eviction must derive the same lock from the file's name."""
    one, other = opened(), opened(fetch_checksum=lambda *_: (0, 0))
    load_in_order(one, 1, 2)
    remaining = []
    remote.before = lambda: remaining.append(evict_files(tmp_path / "blobs", 0, one._staging.try_lock, 0))
    other.load(p64(1), SERIAL)
    assert remaining == [remote.size]


def test_a_locked_file_is_kept_and_an_evicted_open_file_stays_readable(
    opened: Callable[..., BlobDirectory], tmp_path: Path
) -> None:
    blobs = opened()
    load_in_order(blobs, 1, 2, 3)
    with blobs.open(p64(2), SERIAL) as file:
        assert (
            evict_files(
                tmp_path / "blobs",
                0,
                lambda name: None if name == "1/0.0000000000000005.blob" else lock_nothing(name),
                0,
            )
            == 100
        )
        assert committed_oids(tmp_path / "blobs") == [1]
        assert file.read() == b"\2" * 100


@pytest.mark.parametrize("use", ["download", "load", "load during the scan", "publish"])
def test_a_file_that_was_just_used_is_kept(opened, tmp_path, use):
    def lock(name):
        if use == "load during the scan":
            blobs.load(p64(2), SERIAL)
        return lock_nothing(name)

    blobs = opened()
    load_in_order(blobs, 1, *([2] if use.startswith("load") else []))
    if use == "publish":
        (source := tmp_path / "source").write_bytes(bytes(100))
        os.utime(source, (0, 0))
        blobs.publish(blobs.stage(p64(2), str(source)), p64(2), SERIAL)
    elif use != "load during the scan":
        blobs.load(p64(2), SERIAL)
    os.utime(blobs.load(p64(3), SERIAL), (time.time() + 86_400,) * 2)  # written while the clock was wrong
    assert evict_files(tmp_path / "blobs", 0, lock, 600) == 100
    assert committed_oids(tmp_path / "blobs") == [2]


def test_a_kept_file_is_evicted_later_although_nothing_is_added(opened, tmp_path, monkeypatch, wait_for):
    monkeypatch.setattr(eviction, "MIN_IDLE_SECONDS", 0.2)
    opened(size=10).load(p64(1), SERIAL)
    wait_for(lambda: not committed_oids(tmp_path / "blobs"), "a later scan")


def test_closing_evicts_the_files_that_were_kept(opened, tmp_path, monkeypatch):
    monkeypatch.setattr(eviction, "MIN_IDLE_SECONDS", 600)
    blobs = opened(size=10)
    blobs.load(p64(1), SERIAL)
    blobs.close()
    assert committed_oids(tmp_path / "blobs") == []


def test_unrelated_files_are_not_evicted(opened: Callable[..., BlobDirectory], tmp_path: Path) -> None:
    blobs = opened()
    load_in_order(blobs, 1)
    for name in ("1/notes.txt", "tmp/BUC.blob", "other"):
        (tmp_path / "blobs" / name).write_bytes(bytes(1000))
    (tmp_path / "blobs" / "7").symlink_to("gone")  # simulates a directory that a cleaner removes during the scan
    assert evict_files(tmp_path / "blobs", 0, lock_nothing, 0) == 0
    assert stray_files(tmp_path / "blobs") == ["1/notes.txt", "other"]
    assert (tmp_path / "blobs/tmp/BUC.blob").exists()


def test_a_cache_stays_near_its_size(
    opened: Callable[..., BlobDirectory], tmp_path: Path, wait_for: Callable[..., Any], remote: FakeDownloader
) -> None:
    blobs = opened(size=1000, check_percent=10)
    source = tmp_path / "source"
    for number in range(1, 61):
        if number % 2:
            blobs.load(p64(number), SERIAL)
        else:
            source.write_bytes(bytes(100))
            blobs.publish(blobs.stage(p64(number), str(source)), p64(number), SERIAL)
    wait_for(lambda: len(committed_oids(tmp_path / "blobs")) <= 10, "the cache to be small enough")
    blobs.close()
    assert 5 <= len(committed_oids(tmp_path / "blobs")) <= 10
    with blobs.open(p64(committed_oids(tmp_path / "blobs")[0]), SERIAL) as file:
        assert len(file.read()) == 100


def wait_for_scans() -> None:
    for thread in threading.enumerate():
        if thread.name == "raftstorage-blob-cache":
            thread.join()


def measure_peak(workers: list[BlobDirectory]) -> int:
    """Let each of `workers` download one blob, and return the largest number of files that the cache held."""
    peak = 0
    for number, worker in enumerate(workers):
        wait_for_scans()
        directory = worker.load(p64(997 * number), SERIAL).parent  # the same for all these oids
        peak = max(peak, len(list(directory.iterdir())))
    return peak


@pytest.mark.parametrize("order", ["in turn", "at random"])
def test_sixteen_workers_keep_a_shared_cache_within_its_size(opened, order):
    workers = [opened(size=100 * 100) for _ in range(16)] * 20
    if order == "at random":
        random.Random(0).shuffle(workers)
    assert 95 <= measure_peak(workers) <= 100


@pytest.mark.parametrize("obstacle", [os.symlink, os.link, lambda _, path: path.mkdir()])
def test_a_worker_that_cannot_share_its_count_still_evicts(opened, tmp_path, obstacle):
    worker = opened(size=20 * 100)
    wait_for_scans()
    (other := tmp_path / "other").touch()
    obstacle(other, tmp_path / "blobs" / GROWTH_FILE)
    assert measure_peak([worker] * 50) <= 21
    assert other.read_bytes() == b""


def test_an_oversized_cache_is_shrunk_when_opened(opened: Callable[..., BlobDirectory], tmp_path: Path) -> None:
    load_in_order(opened(), *range(1, 21))
    blobs = opened(size=500, check_percent=10)
    blobs.close()  # waits for the scan
    assert committed_oids(tmp_path / "blobs") == [17, 18, 19, 20]


def test_only_one_process_scans_and_the_other_retries_on_its_next_file(
    opened: Callable[..., BlobDirectory], tmp_path: Path, wait_for: Callable[..., Any]
) -> None:
    one = opened(size=300, check_percent=10)
    load_in_order(one, 1, 2)
    other = opened()
    lock = wait_for(lambda: other._staging.try_lock("bound"), "the first scan to end")
    load_in_order(one, 3, 4, 5, 6)
    wait_for(lambda: one._evictor is not None and one._evictor._thread is None, "the evictor to skip its scan")
    assert len(committed_oids(tmp_path / "blobs")) == 6
    lock.release()
    one.load(p64(7), SERIAL)
    wait_for(lambda: len(committed_oids(tmp_path / "blobs")) <= 3, "the evictor to scan again")
    assert 7 in committed_oids(tmp_path / "blobs")


def test_a_blob_that_is_evicted_immediately_can_still_be_opened(
    opened: Callable[..., BlobDirectory], tmp_path: Path, remote: FakeDownloader
) -> None:
    blobs = opened(size=0, check_percent=0)
    path = blobs.load(p64(1), SERIAL)
    real = blobs.load

    def load_and_lose(oid: bytes, serial: bytes) -> Path:
        found = real(oid, serial)
        found.unlink(missing_ok=True)
        return found

    blobs.load = load_and_lose  # type: ignore[method-assign]
    for _ in range(20):
        with blobs.open(p64(1), SERIAL) as file:
            assert file.read() == b"\1" * 100
    assert len(remote.requested) >= 20
    assert path.name.endswith(".blob")


@pytest.mark.parametrize(("size", "check"), [(-1, 10), (10, 100), (10, -1)])
def test_an_invalid_size_or_percentage_is_rejected(
    opened: Callable[..., BlobDirectory], size: int, check: int
) -> None:
    with pytest.raises(ValueError, match="invalid blob cache size"):
        opened(size=size, check_percent=check)


def test_a_failed_scan_is_logged_and_the_next_scan_runs(
    opened: Callable[..., BlobDirectory],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    wait_for: Callable[..., Any],
) -> None:
    def fail(*args: object) -> int:
        raise OSError(errno.EIO, "the disk is broken")

    monkeypatch.setattr(eviction, "evict_files", fail)
    blobs = opened(size=100, check_percent=0)
    wait_for(lambda: "the disk is broken" in caplog.text, "the error to be logged")
    monkeypatch.undo()
    load_in_order(blobs, 1, 2, 3)
    wait_for(lambda: len(committed_oids(tmp_path / "blobs")) <= 1, "the next scan")


def test_a_locking_error_is_logged_and_the_next_scan_runs(
    opened: Callable[..., BlobDirectory],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    wait_for: Callable[..., Any],
) -> None:
    """Locking can fail for lack of file descriptors, or of disk space for the lock file."""

    def fail(name: str) -> FileLock | None:
        raise OSError(errno.EMFILE, "too many open files")

    blobs = opened(size=100, check_percent=0)
    bound = blobs._evictor
    assert bound is not None
    wait_for(lambda: bound._thread is None, "the first scan")
    monkeypatch.setattr(bound, "_try_lock", fail)
    load_in_order(blobs, 1)
    wait_for(lambda: bound._thread is None, "the failed scan to end")
    assert "too many open files" in caplog.text
    monkeypatch.undo()
    load_in_order(blobs, 2, 3)
    wait_for(lambda: len(committed_oids(tmp_path / "blobs")) <= 1, "the next scan")
