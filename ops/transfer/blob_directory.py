"""Finds the blob files of a Data.fs."""

from __future__ import annotations

import os
from functools import lru_cache
from pathlib import Path

from raftstorage.client.blobs.layout import BUSHY
from ZODB.blob import FilesystemHelper

#: The number of directory listings that are kept. A listing covers 256 oids, and takes about 200 bytes.
MAX_CACHED_LISTINGS = 1 << 16
_ALL_OIDS = (1 << 256) - 1


class SourceBlobDirectory:
    """The blob directory of a Data.fs. It may miss the blobs of transactions that commit after its creation.

    A copy asks about every record, and few records have blobs. In the bushy layout, the objects whose oids differ
    only in the last byte share a parent directory, so one listing rules out most of them.
    """

    def __init__(self, path: Path, layout: str) -> None:
        self._helper = FilesystemHelper(str(path), layout)
        self._is_bushy = layout == BUSHY
        self._list_objects = lru_cache(MAX_CACHED_LISTINGS)(self._read_listing)

    def get_path(self, oid: bytes, tid: bytes) -> str:
        """Return the path of a revision's file. A `Path` would cost more than opening the file."""
        return str(self._helper.getBlobFilename(oid, tid))

    def has_file(self, oid: bytes, tid: bytes) -> bool:
        """Return whether a revision has a blob file. Raises OSError if that cannot be determined."""
        if self._is_bushy and not self._list_objects(oid[:7]) >> oid[7] & 1:
            return False
        try:
            os.stat(self.get_path(oid, tid))  # noqa: PTH116 - `exists` would hide errors
        except FileNotFoundError:
            return False
        return True

    def _read_listing(self, oid_prefix: bytes) -> int:
        """Return a bitmap of the last bytes of the oids that start with `oid_prefix` and may have blob files."""
        try:
            names = os.listdir(Path(self._helper.getPathForOID(oid_prefix + b"\0")).parent)  # noqa: PTH208
            return sum({1 << (int(name, 16) & 255) for name in names})
        except FileNotFoundError:
            return 0
        except (OSError, ValueError):  # the directory cannot be listed, or has a foreign entry
            return _ALL_OIDS
