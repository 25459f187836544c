"""Blob directory layouts: the cache layout, which is the same as ZEO's, and detection of FileStorage layouts."""

from __future__ import annotations

import os
import re
from pathlib import Path

from raftstorage.client.zodb import blob
from raftstorage.proto.util.presence import exists, is_directory

#: The name of the cache layout, as written to the layout marker file.
CACHE_LAYOUT = "zeocache"
#: The name of a blob file in the cache layout.
CACHE_FILE_NAME = re.compile(r"\d+\.[0-9a-f]{16}\.blob")
#: The names of FileStorage's current layout (bushy) and of the layout of its early releases (lawn).
BUSHY, LAWN = "bushy", "lawn"


class CacheLayout:
    """Spreads blobs over 997 directories.

    A blob is stored in directory `oid % 997`. Its file name consists of `oid // 997` and the tid.
    """

    directories = 997

    def oid_to_path(self, oid: bytes) -> str:
        return str(int.from_bytes(oid) % self.directories)

    def path_to_oid(self, path: str) -> bytes:
        raise ValueError(f"cannot derive an oid from {path!r}: a blob cache has no per-object directories")

    def getBlobFilePath(self, oid: bytes, tid: bytes) -> str:  # noqa: N802
        rest, directory = divmod(int.from_bytes(oid), self.directories)
        return f"{directory}{os.sep}{rest}.{tid.hex()}{blob.BLOB_SUFFIX}"


blob.LAYOUTS.setdefault(CACHE_LAYOUT, CacheLayout())


def detect_layout(directory: Path) -> str | None:
    """Return the name of a directory's layout, or None if it has neither a marker nor FileStorage blobs.

    Without a marker, the layout is inferred from the first blob found. `cp -r blobs/* target` omits the hidden
    marker file, and ZODB would then assume LAWN and find no blobs.
    """
    marker = directory / blob.LAYOUT_MARKER
    name = marker.read_text().strip() if exists(marker) else ""
    if name:
        return name
    for found in directory.glob("0x*"):
        if is_directory(found):
            with os.scandir(found) as entries:
                for entry in entries:
                    return BUSHY if entry.is_dir() else LAWN
    return None
