"""A cloud volume's stand-in: real ext4 on private loop devices, whose writes the kernel throttles."""

from __future__ import annotations

import fcntl
import itertools
import os
import shutil
import subprocess
import sys
import tempfile
from contextlib import ExitStack, suppress
from pathlib import Path

from tests.support.polling import wait_for

LOOP_CONTROL, LOOP_CTL_ADD, LOOP_CTL_REMOVE = Path("/dev/loop-control"), 0x4C80, 0x4C81
BLKIO = Path("/sys/fs/cgroup/blkio")
#: The devices get numbers from here on, which `losetup --find` does not hand to other programs.
FIRST_DEVICE_NUMBER = 700
SIZE_BYTES, IOPS = 40 << 30, 3000
#: A queue of 16 MB, and no write cache to flush.
QUEUE_SETTINGS = {"max_sectors_kb": "256", "nr_requests": "64", "write_cache": "write through"}
OWN_MOUNTS_VARIABLE = "THROTTLED_HAS_OWN_MOUNTS"


def find_skip_reason() -> str:
    """Return why this machine cannot throttle a volume, or ""."""
    if missing := [each for each in ("unshare", "losetup", "mkfs.ext4") if not shutil.which(each)]:
        return f"these programs are missing: {', '.join(missing)}"
    if os.geteuid() or not LOOP_CONTROL.exists():
        return "loop devices need root and /dev/loop-control"
    if not os.access(BLKIO / "blkio.throttle.write_bps_device", os.W_OK):
        return "only the blkio controller of cgroup v1 can throttle a file system's journal and writeback"
    return ""


def restart_with_own_mounts() -> None:
    """Run this program in its own mount namespace, because another program's could keep a volume mounted."""
    if not os.environ.get(OWN_MOUNTS_VARIABLE):
        os.environ[OWN_MOUNTS_VARIABLE] = "1"
        os.execvp("unshare", ["unshare", "--mount", *sys.orig_argv])  # noqa: S606


def run(*command: object) -> None:
    subprocess.run([str(each) for each in command], check=True, capture_output=True, text=True)


class Volume:
    """ext4 on a loop device with a bounded queue, above a second, throttled loop device. `stack` removes both.

    A throttle directly under the file system would queue without a bound, which no real device does. The image is
    in memory, so that other users of the machine's disk add no noise.
    """

    def __init__(self, stack: ExitStack, path: Path) -> None:
        self.path = path
        path.mkdir()
        image = stack.enter_context(tempfile.NamedTemporaryFile(dir="/dev/shm", prefix="volume-"))  # noqa: SIM115
        image.truncate(SIZE_BYTES)
        self._lower = _attach_device(stack, image.name)
        self._upper = _attach_device(stack, f"/dev/{self._lower.name}", "--direct-io=on")
        for name, value in QUEUE_SETTINGS.items():
            (self._upper / "queue" / name).write_text(value)
        device = f"/dev/{self._upper.name}"
        run("mkfs.ext4", "-q", "-E", "lazy_journal_init=1,lazy_itable_init=1,nodiscard", device)
        run("mount", "-o", "noinit_itable", device, path)
        stack.callback(run, "umount", "--lazy", path)
        stack.callback(self.limit, 0)

    def limit(self, megabytes_per_second: float) -> None:
        """Limit the writes, or lift the limit with 0. The rule names only this volume's device."""
        device = (self._lower / "dev").read_text().strip()
        (BLKIO / "blkio.throttle.write_bps_device").write_text(f"{device} {int(megabytes_per_second * 1e6)}")
        (BLKIO / "blkio.throttle.write_iops_device").write_text(f"{device} {IOPS if megabytes_per_second else 0}")

    def count_written_bytes(self) -> int:
        return int((self._upper / "stat").read_text().split()[6]) * 512

    def sync(self) -> None:
        run("sync", "-f", self.path)


def _attach_device(stack: ExitStack, file: str, *options: str) -> Path:
    """Create a loop device for `file`, and return its directory in /sys."""
    control = stack.enter_context(LOOP_CONTROL.open("r+b", buffering=0))
    for number in itertools.count(FIRST_DEVICE_NUMBER):
        with suppress(FileExistsError):
            fcntl.ioctl(control, LOOP_CTL_ADD, number)
            break

    def try_to_remove() -> bool:
        with suppress(OSError):  # the kernel detaches a device in the background
            fcntl.ioctl(control, LOOP_CTL_REMOVE, number)
            return True
        return False

    stack.callback(wait_for, try_to_remove, f"the removal of loop{number}")
    run("losetup", *options, f"/dev/loop{number}", file)
    stack.callback(run, "losetup", "--detach", f"/dev/loop{number}")
    return Path(f"/sys/block/loop{number}")
