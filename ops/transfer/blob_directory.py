"""Finds the blob files of a Data.fs, and creates and claims its blob directory."""

from __future__ import annotations

import hashlib
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import lru_cache
from pathlib import Path
from typing import BinaryIO

from raftstorage.client.blobs.layout import BUSHY, LAWN, detect_layout
from raftstorage.ops.output.errors import CommandError
from raftstorage.proto.util.files import make_directory_durably, open_durably, sync_directory
from ZODB.blob import BLOB_SUFFIX, LAYOUT_MARKER, FilesystemHelper
from ZODB.POSException import POSKeyError

#: Identifies the storage whose first export writes to the blob directory.
CLAIM_FILE = ".raftstorage-export"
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


def require_empty(blob_dir: Path, storage_name: str, *, suffix: str = "") -> None:
    """Raise CommandError if the blob directory for a new storage has a file whose name ends with `suffix`."""
    files = (Path(parent, name) for parent, _, names in os.walk(blob_dir) for name in names)
    own = blob_dir / LAYOUT_MARKER, blob_dir / CLAIM_FILE
    if found := next((each for each in files if each.name.endswith(suffix) and each not in own), None):
        raise CommandError(
            f"cannot use the blob directory {blob_dir} for {storage_name}: that directory already has files that "
            f"could be lost, such as {found}. Check both paths, and give a new storage a new blob directory",
            2,
        )


def is_claimed_by(blob_dir: Path, storage_name: str) -> bool:
    """Return whether an unfinished first export to this storage has written the directory's blobs."""
    claim = blob_dir / CLAIM_FILE
    if not claim.exists() or claim.read_bytes() != _hash_name(storage_name):
        return False
    # A blob is named after its tid. Several tids show that a program that ignores claims has committed since.
    return len(list_blob_names(blob_dir)) <= 1


def list_blob_names(blob_dir: Path) -> set[str]:
    """Return the distinct names of the blob files, one for each transaction that has stored blobs."""
    return {name for _, _, names in os.walk(blob_dir) for name in names if name.endswith(BLOB_SUFFIX)}


def _hash_name(storage_name: str) -> bytes:
    """Hash the real path of a Data.fs or a ZConfig file, or a URI, which may contain a password."""
    location = storage_name if "://" in storage_name else os.path.realpath(storage_name)
    return hashlib.sha256(os.fsencode(location)).hexdigest().encode()


@contextmanager
def claim_blob_directory(
    blob_dir: Path, storage_name: str, is_empty: Callable[[], bool], *, was_erased: bool
) -> Iterator[None]:
    """Claim a storage's blob directory for one export. Raises CommandError if the blobs may be another storage's.

    Two storages cannot share a directory, because their aborts and packs delete each other's blobs. An empty
    storage therefore needs a directory without blobs, unless the setting `create` has just erased its data.
    An export that fails in its first transaction can leave blobs too, so the claim stays for the next attempt.
    """
    claim = blob_dir / CLAIM_FILE
    if is_empty() and not is_claimed_by(blob_dir, storage_name):
        if not was_erased:
            require_empty(blob_dir, storage_name, suffix=BLOB_SUFFIX)
        claim.unlink(missing_ok=True)  # never write through a link
        with open_durably(claim, "xb") as file:
            file.write(_hash_name(storage_name))
    try:
        yield
    finally:
        if claim.exists() and not is_empty():
            release_claim(blob_dir)


def release_claim(blob_dir: Path) -> None:
    """Remove the directory's claim durably, if it has a claim."""
    if (claim := blob_dir / CLAIM_FILE).exists():
        claim.unlink()
        sync_directory(blob_dir)


def prepare_blob_directory(blob_dir: Path) -> None:
    """Create the directory and its layout marker durably. FileStorage needs the marker, but does not sync it."""
    layout = require_datafs_layout(blob_dir)
    make_directory_durably(blob_dir)
    marker = blob_dir / LAYOUT_MARKER
    if not marker.exists() or marker.stat().st_size == 0:
        with open_durably(marker) as file:
            file.write(layout.encode())
