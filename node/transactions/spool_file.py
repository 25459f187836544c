"""The unnamed file in which a node keeps the spools of all its large transactions.

Clients decide how many transactions are unfinished, so a file for each could use up the node's descriptors.
"""

from __future__ import annotations

import os
import weakref
from bisect import bisect_right
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from raftstorage.proto.util.files import Spool, punch_hole
from raftstorage.proto.util.forks import identify_process
from raftstorage.proto.util.threads import native_lock

#: Extents start at multiples of this size, because a file system frees only whole blocks.
BLOCK_BYTES = 4096


class _Extent(NamedTuple):
    position: int  # in the spool
    offset: int  # in the file
    length: int  # including the padding up to the next block


class _SharedFile:
    """Owns the open file, and has no finalizer.

    A weak reference to the `Spool` itself would still return it to another thread while its finalizer closes it.
    """

    def __init__(self, directory: Path | None) -> None:
        self.spool = Spool(directory)


class SpoolFile:
    """Hands out space at the end of one file in `directory`. The file exists while it is used. Thread-safe."""

    def __init__(self, directory: Path | None) -> None:
        self.directory = directory
        self._lock = native_lock()
        self._file: weakref.ref[_SharedFile] | None = None
        self._end = 0

    def allocate(self, length: int) -> tuple[_SharedFile, int]:
        """Return the file, and the offset of `length` unused bytes. Raises OSError."""
        with self._lock:
            if self._file is None or (file := self._file()) is None:
                file = _SharedFile(self.directory)
                self._file = weakref.ref(file)
                self._end = 0
            offset = self._end
            self._end += length
            return file, offset


class TransactionSpool:
    """One transaction's extents of the `SpoolFile`. All methods block, and one thread at a time may call them."""

    def __init__(self, spool_file: SpoolFile) -> None:
        self._spool_file = spool_file
        self._file: _SharedFile | None = None
        self._extents: list[_Extent] = []
        self._size = 0
        self._process = identify_process()

    def __del__(self) -> None:
        self.close()

    def fileno(self) -> int:
        if self._file is None:
            raise AssertionError("the spool has no data")
        return self._file.spool.fileno()

    def append(self, data: bytes | bytearray) -> int:
        """Append `data` and return its position. Raises OSError if the disk is full."""
        length = -(-len(data) // BLOCK_BYTES) * BLOCK_BYTES
        self._file, offset = self._spool_file.allocate(length)
        position = self._size
        self._extents.append(_Extent(position, offset, length))  # first, so that `close` frees a partial write
        left = memoryview(data)
        while left:
            count = os.pwrite(self.fileno(), left, offset)
            offset += count
            left = left[count:]
        self._size += len(data)
        return position

    def read(self, position: int, length: int) -> bytes:
        """Read bytes from a single call of `append`. Raises OSError on failure."""
        extent = self._extents[bisect_right(self._extents, position, key=lambda each: each.position) - 1]
        data = os.pread(self.fileno(), length, extent.offset + position - extent.position)
        if len(data) != length:
            raise OSError(f"unexpected end of a spool that should have {self._size} bytes")
        return data

    def close(self) -> None:
        """Free the space. A file system that cannot punch holes frees it when the file's last spool closes."""
        if self._process == identify_process():  # a forked child shares the file, which its parent still needs
            with suppress(ValueError):  # the garbage collector has closed the file, and so freed all its space
                for extent in self._extents:
                    punch_hole(self.fileno(), extent.offset, extent.length)
        self._extents.clear()
        self._file = None
