"""Disk faults: failing or hanging syncs, full disks and corrupt bytes.

Syncs are intercepted by a preloaded library that is compiled from `disk.c`. A full disk is a small tmpfs.
Corruption is applied to the files of a stopped node.
"""

from __future__ import annotations

import functools
import os
import random
import shutil
import subprocess
import tempfile
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from raftstorage.node.snapshots.install import current_database
from raftstorage.node.wal import format as fmt
from raftstorage.node.wal.segment import SUFFIX

from tests.support.network import own_name, run

_SOURCE = Path(__file__).with_name("disk.c")
_COMPILERS = ("cc", "gcc", "clang")


class DiskError(Exception):
    """The fault cannot be injected on this machine."""


@functools.cache
def shim_skip_reason() -> str:
    """Return why sync faults cannot be injected on this machine, or "" if they can. Compiles the library."""
    try:
        with tempfile.TemporaryDirectory() as directory:
            compile_shim(Path(directory))
    except DiskError as error:
        return str(error)
    return ""


def compile_shim(directory: Path, source: Path = _SOURCE) -> Path:
    """Compile the library into `directory`. Raises DiskError if there is no compiler or it fails."""
    compiler = next((found for name in _COMPILERS if (found := shutil.which(name))), None)
    if compiler is None:
        raise DiskError(f"there is no C compiler here ({', '.join(_COMPILERS)})")
    library = directory / f"{source.stem}.so"
    command = [compiler, "-shared", "-fPIC", "-O1", "-Wall", "-Werror", "-o", str(library), str(source), "-ldl"]
    done = subprocess.run(command, capture_output=True, text=True)
    if done.returncode:
        raise DiskError(f"the compiler failed: {done.stderr.strip()}")
    return library


class SyncFaults:
    """Injects faults into one node's syncs of files in `directory`, by writing to the file `trigger`."""

    def __init__(self, library: Path, directory: Path, trigger: Path) -> None:
        self._library = library
        self._directory = directory
        self._trigger = trigger

    def environment(self) -> dict[str, str]:
        """Return the environment variables with which the node must be started."""
        preload = [str(self._library), *filter(None, [os.environ.get("LD_PRELOAD", "")])]
        return {
            "LD_PRELOAD": ":".join(preload),
            "NEMESIS_DISK": str(self._directory),
            "NEMESIS_TRIGGER": str(self._trigger),
        }

    def fail(self) -> None:
        """Make every sync fail with EIO."""
        self._send_command("eio")

    def hang(self) -> None:
        """Make every sync hang until `work` is called."""
        self._send_command("hang")

    def work(self) -> None:
        """Restore normal syncs, and release those that hang."""
        self._trigger.unlink(missing_ok=True)

    def _send_command(self, command: str) -> None:
        temporary = self._trigger.with_suffix(".new")
        temporary.write_text(command)
        temporary.replace(self._trigger)


class SmallDisk:
    """A tmpfs of `size` bytes at `path`. Its methods raise NetworkError or OSError if a command fails."""

    def __init__(self, path: Path, size: int) -> None:
        self.path = path
        self._size = size
        self._filler = path / "filler"

    def mount(self) -> None:
        self.path.mkdir(parents=True, exist_ok=True)
        run("mount", "-t", "tmpfs", "-o", f"size={self._size}", own_name(), str(self.path))

    def unmount(self) -> None:
        """Unmount lazily, so that open files stay valid. Does nothing if the disk is not mounted."""
        if self.path.is_mount():
            run("umount", "-l", str(self.path))

    def fill(self) -> None:
        """Use up all free space."""
        descriptor = os.open(self._filler, os.O_WRONLY | os.O_CREAT, 0o600)
        try:
            for _ in range(100):
                usage = os.statvfs(self.path)
                if not usage.f_bavail:
                    break
                # If a node writes meanwhile, the whole allocation fails and must be repeated with the new size.
                with suppress(OSError):
                    os.posix_fallocate(descriptor, os.fstat(descriptor).st_size, usage.f_bavail * usage.f_frsize)
        finally:
            os.close(descriptor)

    def make_room(self) -> None:
        """Grow the disk to three times `size` of free space, so that the node can catch up."""
        self._filler.unlink(missing_ok=True)
        now = os.statvfs(self.path)
        size = (now.f_blocks - now.f_bfree) * now.f_frsize + 3 * self._size
        run("mount", "-o", f"remount,size={size}", str(self.path))


@dataclass(frozen=True)
class Flip:
    """The location of a corrupted byte."""

    file: Path
    offset: int


def flip(file: Path, offset: int, rng: random.Random) -> Flip:
    """Flip at least one bit of the byte at `offset`."""
    with file.open("r+b") as stream:
        stream.seek(offset)
        (before,) = stream.read(1)
        stream.seek(offset)
        stream.write(bytes([before ^ rng.randrange(1, 256)]))
    return Flip(file, offset)


def flip_log(directory: Path, rng: random.Random) -> Flip:
    """Corrupt a durable record (one before the last mark) in a stopped node's log. Raises DiskError if there is
    none.
    """
    candidates = []
    for segment in sorted((directory / "log").glob(f"*{SUFFIX}")):
        data = segment.read_bytes()
        seed = fmt.seed(fmt.Header.unpack(data, segment).salt)
        marks = [offset for offset, kind, _ in fmt.records(data, fmt.HEADER_BYTES, seed) if kind == fmt.MARK]
        if marks and marks[-1] > fmt.HEADER_BYTES:
            candidates.append((segment, marks[-1]))
    if not candidates:
        raise DiskError(f"{directory} holds no log with a mark")
    segment, end = rng.choice(candidates)
    return flip(segment, rng.randrange(fmt.HEADER_BYTES, end), rng)


def flip_database(directory: Path, rng: random.Random, kind: str = ".sst") -> Flip:
    """Corrupt a stopped node's newest ".sst" or "MANIFEST" file. Raises DiskError if there is none."""

    def is_candidate(path: Path) -> bool:
        return path.name.startswith("MANIFEST") if kind == "MANIFEST" else path.suffix == kind

    files = [
        path
        for path in (directory / current_database(directory).name).iterdir()
        if is_candidate(path) and path.stat().st_size
    ]
    if not files:
        raise DiskError(f"{directory} holds no {kind} file")
    file = max(files, key=lambda path: (path.stat().st_mtime_ns, path.name))
    return flip(file, rng.randrange(file.stat().st_size), rng)
