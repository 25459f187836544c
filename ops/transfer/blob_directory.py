"""Finds the blob files of a Data.fs, and creates and claims its blob directory."""

from __future__ import annotations

import hashlib
import os
from collections.abc import Iterator
from functools import lru_cache
from pathlib import Path
from typing import BinaryIO

from raftstorage.client.blobs.layout import BUSHY, LAWN, detect_layout
from raftstorage.ops.output.errors import CommandError
from raftstorage.ops.transfer.passwords import mask_location
from raftstorage.proto.util.files import make_directory_durably, open_durably, sync_directory, sync_name
from raftstorage.proto.util.presence import exists
from raftstorage.proto.util.privacy import hide_if_empty
from ZODB.blob import BLOB_SUFFIX, LAYOUT_MARKER, FilesystemHelper
from ZODB.POSException import POSKeyError

#: Identifies the storage for which an export is about to write or delete blobs, until it has committed a blob.
#: Further lines have the names of the blob files that the directory already had.
CLAIM_FILE = ".raftstorage-export"
#: The name prefix of the temporary files in which blobs are staged for a target.
COPY_PREFIX = "raftstorage-copy-"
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


def require_unused(blob_dir: Path, storage_name: str) -> None:
    """Raise CommandError if the directory for an empty storage has blobs that may be another storage's.

    Two storages cannot share a directory, because their aborts and packs delete each other's blobs.
    """
    if (found := next(_walk_blobs(blob_dir), None)) and not _is_claimed_by(blob_dir, storage_name):
        raise CommandError(
            f"cannot use the blob directory {blob_dir} for {mask_location(storage_name)}: that directory already "
            f"has files that could be lost, such as {Path(*found)}. Check both paths, and give a new storage a "
            "new blob directory",
            2,
        )


def _is_claimed_by(blob_dir: Path, storage_name: str) -> bool:
    """Return whether an unfinished export to this storage accounts for the directory's blobs."""
    try:
        owner, *known = (blob_dir / CLAIM_FILE).read_bytes().split(b"\n")
    except FileNotFoundError:
        return False
    # A blob is named after its tid. Several new tids show that a program that ignores claims has committed since.
    return owner == _hash_name(storage_name) and len(list_blob_names(blob_dir).difference(known)) <= 1


def _walk_blobs(blob_dir: Path) -> Iterator[tuple[str, str]]:
    """Yield the directory and the name of each blob file."""
    return (
        (parent, name) for parent, _, names in os.walk(blob_dir) for name in names if name.endswith(BLOB_SUFFIX)
    )


def list_blob_names(blob_dir: Path) -> set[bytes]:
    return {os.fsencode(name) for _, name in _walk_blobs(blob_dir)}


def _hash_name(storage_name: str) -> bytes:
    """Hash the real path of a Data.fs or a ZConfig file, or a URI, which may contain a password."""
    location = storage_name if "://" in storage_name else os.path.realpath(storage_name)
    return hashlib.sha256(os.fsencode(location)).hexdigest().encode()


def write_claim(blob_dir: Path, storage_name: str) -> None:
    """Record that the storage may use the directory as it is, so that an interrupted export can be repeated."""
    temporary = blob_dir / f"{CLAIM_FILE}.tmp"
    temporary.unlink(missing_ok=True)  # never write through a link
    with open_durably(temporary, "xb") as file:
        file.write(b"\n".join([_hash_name(storage_name), *list_blob_names(blob_dir)]))
    temporary.replace(blob_dir / CLAIM_FILE)
    sync_name(blob_dir / CLAIM_FILE)


def remove_staged_blobs(blob_dir: Path) -> None:
    """Delete the temporary files of a killed export. The caller must hold the lock of the Data.fs."""
    for each in blob_dir.glob(f"tmp/{COPY_PREFIX}*"):
        each.unlink()


def release_claim(blob_dir: Path) -> None:
    """Remove the directory's claim durably, if it has a claim."""
    if exists(claim := blob_dir / CLAIM_FILE):
        claim.unlink()
        sync_directory(blob_dir)


def prepare_blob_directory(blob_dir: Path) -> None:
    """Create the directory and its layout marker durably. FileStorage needs the marker, but does not sync it."""
    layout = require_datafs_layout(blob_dir)
    make_directory_durably(blob_dir)
    hide_if_empty(blob_dir)
    marker = blob_dir / LAYOUT_MARKER
    if not exists(marker) or marker.stat().st_size == 0:
        with open_durably(marker) as file:
            file.write(layout.encode())
