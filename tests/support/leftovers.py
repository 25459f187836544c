"""Finds the files, threads and temporary bytes that an operation leaves in this process, on Linux."""

from __future__ import annotations

import os
import stat
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

#: Threads end, and files close, shortly after the call that has used them returns.
SETTLE_SECONDS = 10.0


class Resources(NamedTuple):
    """Open regular files, running threads, and the bytes of named and deleted files in a temporary directory."""

    files: frozenset[str]
    threads: frozenset[threading.Thread]
    temporary_bytes: int


def list_resources(temporary: Path) -> Resources:
    files = set()
    sizes = {}  # by inode
    for path in [*Path("/proc/self/fd").iterdir(), *temporary.rglob("*")]:
        with suppress(FileNotFoundError):
            status = path.stat()
            target = os.path.realpath(path)
            if stat.S_ISREG(status.st_mode) and path.is_relative_to("/proc"):
                files.add(target)
            if stat.S_ISREG(status.st_mode) and Path(target).is_relative_to(temporary):
                sizes[status.st_ino] = status.st_size
    return Resources(frozenset(files), frozenset(threading.enumerate()), sum(sizes.values()))


class LeftoverCheck:
    """Compares the resources before and after an operation. The fixture `leftovers` disables the collector."""

    def __init__(self, temporary: Path) -> None:
        self.temporary = temporary

    def measure(self) -> Resources:
        return list_resources(self.temporary)

    @contextmanager
    def expect_none(self) -> Iterator[None]:
        """Fail if the block leaves an open file, a thread or temporary bytes behind."""
        before = self.measure()
        yield
        deadline = time.monotonic() + SETTLE_SECONDS
        while any(left := self._find_leftovers(before)) and time.monotonic() < deadline:
            time.sleep(0.01)  # no event reports the closing of a file
        assert not any(left), f"the operation has left {left}"

    def _find_leftovers(self, before: Resources) -> Resources:
        after = self.measure()
        added_bytes = max(0, after.temporary_bytes - before.temporary_bytes)
        return Resources(after.files - before.files, after.threads - before.threads, added_bytes)
