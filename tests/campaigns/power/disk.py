"""A file system in a sparse image file, whose power can be cut.

Shutting down any other file system could stop the machine. Every operation therefore first proves, in
`Disk._require_own_image`, that its target is the very file that this object has created.
"""

import fcntl
import os
import re
import shutil
import struct
import subprocess
from contextlib import contextmanager
from pathlib import Path

from tests.support.polling import wait_for

FS_IOC_SHUTDOWN, NOLOGFLUSH = 0x8004587D, 2
#: A node sizes its log segments and memtables by its disk, so a small disk also makes it flush and compact early.
IMAGE_BYTES = 1 << 30
#: A new image reads as zeros, so ext4 need not clear its journal and inode tables.
MKFS_OPTIONS = {"ext4": ["-E", "lazy_journal_init=1,lazy_itable_init=1"], "xfs": []}
MOUNT_OPTIONS = {"ext4": "loop,noinit_itable", "xfs": "loop"}


class ForeignTarget(Exception):
    """The target of an operation is not the disk's own image. Nothing was done."""


def find_skip_reason(file_systems):
    """Return why this machine cannot mount images with these file systems, or "" if it can."""
    if not Path("/dev/loop-control").exists() or os.geteuid() != 0:
        return "it requires root, and Linux with loop devices"
    tools = ["mount", "umount", "unshare", "ip", *(f"mkfs.{each}" for each in file_systems)]
    missing = [tool for tool in tools if not shutil.which(tool)]
    return f"these commands are missing: {', '.join(missing)}" if missing else ""


def wait_until_detached(directory_or_image):
    """Wait until the kernel has released the loop devices of the unmounted images at or below a path."""

    def is_detached():
        images = [Path(each.read_text().strip()) for each in Path("/sys/block").glob("loop*/loop/backing_file")]
        return not any(image.is_relative_to(directory_or_image) for image in images)

    wait_for(is_detached, f"the release of {directory_or_image}", retry_on=(OSError,))


def _find_mount(descriptor):
    """Return the device number and the mount point of the mount that contains an open file.

    This avoids `stat`, which fails on XFS after a shutdown.
    """
    mount_id = re.search(r"mnt_id:\s*(\d+)", Path(f"/proc/self/fdinfo/{descriptor}").read_text())[1]
    rows = map(str.split, Path("/proc/self/mountinfo").read_text().splitlines())
    device, point = next((row[2], row[4]) for row in rows if row[0] == mount_id)
    return device, Path(re.sub(r"\\([0-7]{3})", lambda escape: chr(int(escape[1], 8)), point))


class Disk:
    """Creates the directory `path`, and an image beside it. Neither may exist."""

    def __init__(self, path, file_system):
        path.mkdir()
        self.path, self.file_system = path.resolve(), file_system
        self.image = self.path.with_suffix(".img")
        self._file = self.image.open("xb")  # while it is open, no other file can get its inode number
        self._file.truncate(IMAGE_BYTES)
        self._is_mounted = False

    def _require_own_image(self, file):
        if not (file.exists() and os.path.samestat(file.lstat(), os.fstat(self._file.fileno()))):
            raise ForeignTarget(f"refusing to touch {file}: it is not the image that was created for {self.path}")

    @contextmanager
    def _open_own_mount(self):
        """Yield a descriptor of the mount point, after proving that it is a loop mount of this disk's image."""
        descriptor = os.open(self.path, os.O_PATH)
        try:
            device, point = _find_mount(descriptor)
            backing_file = Path(f"/sys/dev/block/{device}/loop/backing_file")
            if point != self.path or not backing_file.exists():
                raise ForeignTarget(f"refusing to touch {self.path}: it is not the mount point of a loop device")
            self._require_own_image(Path(backing_file.read_text().removesuffix("\n")))
            yield descriptor
        finally:
            os.close(descriptor)

    def format(self):
        self._require_own_image(self.image)
        subprocess.run([f"mkfs.{self.file_system}", "-q", *MKFS_OPTIONS[self.file_system], self.image], check=True)

    def mount(self):
        self._require_own_image(self.image)
        wait_until_detached(
            self.image
        )  # or `mount` would reuse the device, with the file system that is shut down
        options = ["-t", self.file_system, "-o", MOUNT_OPTIONS[self.file_system]]
        subprocess.run(["mount", *options, self.image, self.path], check=True)
        self._is_mounted = True

    def unmount(self):
        with self._open_own_mount():
            pass  # an open descriptor would keep the mount busy
        subprocess.run(["umount", self.path], check=True)  # also detaches the loop device
        self._is_mounted = False

    def shut_down(self):
        """Make the file system drop everything that it has not written yet, including its journal."""
        with self._open_own_mount() as proven:
            descriptor = os.open(".", os.O_RDONLY | os.O_DIRECTORY, dir_fd=proven)
            try:
                fcntl.ioctl(descriptor, FS_IOC_SHUTDOWN, struct.pack("I", NOLOGFLUSH))
            finally:
                os.close(descriptor)

    def commit_journal(self):
        """Make all names durable but not the contents of files, as the kernel does every few seconds."""
        with (self.path / "journal-commit").open("ab", buffering=0) as file:
            file.write(b".")
            os.fsync(file.fileno())

    def close(self):
        if self._is_mounted:
            self.unmount()
        self._file.close()
