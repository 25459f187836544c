"""The campaign's disks refuse every target except their own images.

The shutdown ioctl is always a mock here, and every directory and image is one that the test has created.
"""

import fcntl
import os
import subprocess
from contextlib import closing
from unittest import mock

import pytest

from tests.campaigns.power.disk import FS_IOC_SHUTDOWN, Disk, ForeignTarget, find_skip_reason


@pytest.fixture(autouse=True)
def mock_ioctl():
    with mock.patch.object(fcntl, "ioctl") as ioctl:
        yield ioctl


@pytest.fixture
def disk(tmp_path):
    if not hasattr(os, "O_PATH"):
        pytest.skip("requires Linux")
    with closing(Disk(tmp_path / "own disk", "ext4")) as disk:
        yield disk


@pytest.fixture
def mounted(tmp_path):
    if reason := find_skip_reason(["ext4"]):
        pytest.skip(reason)
    with closing(Disk(tmp_path / "mounted disk", "ext4")) as disk:
        disk.format()
        try:
            disk.mount()
        except subprocess.CalledProcessError:
            pytest.skip("this machine does not allow loop mounts")
        yield disk


@pytest.fixture
def assert_refused(mock_ioctl):
    def check(*operations):
        with mock.patch.object(subprocess, "run") as mock_run:
            for operation in operations:
                with pytest.raises(ForeignTarget):
                    operation()
        assert (mock_run.call_count, mock_ioctl.call_count) == (0, 0)

    return check


def test_existing_image_is_not_reused(tmp_path):
    (tmp_path / "disk.img").write_bytes(b"data")
    with pytest.raises(FileExistsError):
        Disk(tmp_path / "disk", "ext4")
    assert (tmp_path / "disk.img").read_bytes() == b"data"


@pytest.mark.parametrize("replace", [os.symlink, os.rename])
def test_replaced_image_is_refused(disk, tmp_path, assert_refused, replace):
    (tmp_path / "other").touch()
    disk.image.unlink()
    replace(tmp_path / "other", disk.image)
    assert_refused(disk.format, disk.mount)


def test_directory_without_a_mount_is_refused(disk, assert_refused):
    assert_refused(disk.shut_down, disk.unmount)


def test_mount_of_another_image_is_refused(disk, mounted, assert_refused):
    disk.path = mounted.path
    assert_refused(disk.shut_down, disk.unmount)


def test_link_to_another_mount_is_refused(disk, mounted, assert_refused):
    disk.path.rmdir()
    disk.path.symlink_to(mounted.path)
    assert_refused(disk.shut_down, disk.unmount)


def test_own_mount_is_shut_down(mounted, mock_ioctl):
    calls = []
    mock_ioctl.side_effect = lambda descriptor, request, _: calls.append((os.fstat(descriptor).st_dev, request))
    mounted.shut_down()
    assert calls == [(mounted.path.stat().st_dev, FS_IOC_SHUTDOWN)]
    assert mounted.path.is_mount()
