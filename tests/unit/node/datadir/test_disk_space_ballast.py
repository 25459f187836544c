"""The ballast file reserves space for starting on a full disk, in proportion to the database."""

from __future__ import annotations

import errno
from pathlib import Path
from unittest import mock

import pytest
from raftstorage.node.datadir import disk_space
from raftstorage.node.datadir.disk_space import DiskUsage

MIB = 1 << 20


def size(directory: Path) -> int:
    return sum(path.stat().st_size for path in directory.iterdir())


def test_the_ballast_grows_with_the_log_while_space_is_free(tmp_path: Path) -> None:
    disk = DiskUsage(1000 * MIB, 10_000 * MIB)
    for log_bytes, expected in (0, 2), (10 * MIB, 10), (5 * MIB, 10), (500 * MIB, 64):
        disk_space.ensure_ballast(tmp_path, disk, log_bytes)
        assert size(tmp_path) == expected * MIB
    (tmp_path / disk_space.BALLAST_FILE).unlink()
    disk_space.ensure_ballast(tmp_path, disk._replace(free=500 * MIB), 0)
    assert not size(tmp_path), "the ballast must not use the space reserved for commits"


def test_the_ballast_is_released_at_startup_on_a_full_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    disk_space.ensure_ballast(tmp_path, DiskUsage(1000 * MIB, 10_000 * MIB), 0)
    for free, left in (2 * MIB, 2 * MIB), (2 * MIB - 1, 0):
        monkeypatch.setattr(disk_space, "disk_usage", lambda directory: DiskUsage(free, 10_000 * MIB))  # noqa: B023
        disk_space.release_ballast(tmp_path)
        assert size(tmp_path) == left


def test_ballast_that_cannot_be_allocated_is_removed(tmp_path):
    (tmp_path / "node.json").touch()
    with mock.patch("os.posix_fallocate", side_effect=OSError(errno.ENOSPC, "full"), create=True) as allocate:
        disk_space.ensure_ballast(tmp_path, mock.Mock(total=1 << 40, free=1 << 40), 0)
    assert allocate.called
    assert [path.name for path in tmp_path.iterdir()] == ["node.json"]
