"""Counts what all processes have added to a blob cache since its last scan.

The count is the length of a file, to which each process appends. An append needs no lock, so a stopped process
cannot delay the downloads of the others.
"""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

from raftstorage.client.accounts import inherit_owner
from raftstorage.proto.util.files import open_or_create

#: The file's length at which a scan is due. Each process holds back less than one such unit.
UNITS_PER_SCAN = 1000


class GrowthCounter:
    """Decides when `interval_bytes` have been added to a cache. Not thread-safe.

    If the file at `path` cannot be written, as on a full disk, this process counts its own additions in memory.
    """

    def __init__(self, path: Path, interval_bytes: int) -> None:
        self._path = path
        self._interval_bytes = max(1, interval_bytes)
        self._own_units = 0.0  # not in the file
        self._is_shared = True

    def add(self, size: int) -> None:
        self._own_units = min(self._own_units + size * UNITS_PER_SCAN / self._interval_bytes, UNITS_PER_SCAN)
        if self._own_units < 1 or not self._is_shared:
            return
        with suppress(OSError):
            flags = os.O_WRONLY | os.O_APPEND | os.O_NOFOLLOW | os.O_NONBLOCK
            descriptor, is_new = open_or_create(self._path, flags, 0o666)
            try:
                if is_new:
                    inherit_owner(self._path, descriptor)
                if os.fstat(descriptor).st_nlink == 1:  # root must not append to a file that was linked here
                    self._own_units -= os.write(descriptor, bytes(int(self._own_units)))
            finally:
                os.close(descriptor)

    def is_scan_due(self) -> bool:
        units = self._own_units
        if self._is_shared:
            with suppress(OSError):
                units += self._path.lstat().st_size
        return units >= UNITS_PER_SCAN

    def reset(self) -> None:
        """Start a new count, because a scan begins."""
        self._own_units, self._is_shared = 0.0, True
        try:
            self._path.unlink(missing_ok=True)
        except OSError:
            self._is_shared = False  # a count that cannot be reset would start one scan after another
