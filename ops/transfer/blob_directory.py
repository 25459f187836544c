"""Finds the blob files of a Data.fs, and creates its blob directory."""

from __future__ import annotations

import os
from functools import lru_cache
from pathlib import Path
from typing import BinaryIO

from raftstorage.client.blobs.layout import BUSHY, LAWN, detect_layout
from raftstorage.ops.output.errors import CommandError
from raftstorage.proto.util.files import make_directory_durably, open_durably
from ZODB.blob import BLOB_SUFFIX, LAYOUT_MARKER, FilesystemHelper
from ZODB.POSException import POSKeyError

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

    def open_file(self, oid: bytes, tid: bytes) -> BinaryIO:
        """Open a revision's file. Raises POSKeyError if it is missing."""
        try:
            return open(self.get_path(oid, tid), "rb")  # noqa: PTH123
        except FileNotFoundError:
            raise POSKeyError(oid) from None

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


def require_datafs_layout(blob_dir: Path) -> str:
    """Return the layout of a blob directory, which may be missing. Raises CommandError if it is a cache."""
    layout = detect_layout(blob_dir) or BUSHY
    if layout not in (BUSHY, LAWN):
        raise CommandError(
            f"{blob_dir} is a blob cache (layout `{layout}`), not the blob directory of a Data.fs", 2
        )
    return layout


def has_blobs(blob_dir: Path) -> bool:
    """Return whether the directory, which may be missing, has any blob file."""
    return _find_file(blob_dir, BLOB_SUFFIX) is not None


def _find_file(blob_dir: Path, suffix: str) -> Path | None:
    files = (Path(parent, name) for parent, _, names in os.walk(blob_dir) for name in names)
    return next((each for each in files if each.name.endswith(suffix) and each != blob_dir / LAYOUT_MARKER), None)


def require_unused(blob_dir: Path, data_file: Path, *, would_be_deleted: bool = False) -> None:
    """Raise CommandError if the blob directory for the new file `data_file` has files that could be lost.

    Two files cannot share a directory, because they overwrite and pack each other's blobs. Other files count only
    if the directory `would_be_deleted`, as it is when FileStorage itself creates the Data.fs.
    """
    if found := _find_file(blob_dir, "" if would_be_deleted else BLOB_SUFFIX):
        raise CommandError(
            f"cannot create {data_file} with the blob directory {blob_dir}: that directory already has files that "
            f"could be lost, such as {found}. Check both paths, and give a new Data.fs a new blob directory",
            2,
        )


def prepare_blob_directory(blob_dir: Path) -> None:
    """Create the directory and its layout marker durably. FileStorage needs the marker, but does not sync it."""
    layout = require_datafs_layout(blob_dir)
    make_directory_durably(blob_dir)
    marker = blob_dir / LAYOUT_MARKER
    if not marker.exists() or marker.stat().st_size == 0:
        with open_durably(marker) as file:
            file.write(layout.encode())
