"""Limits, errors and interfaces shared by the sender and the receiver of a Raft snapshot."""

from __future__ import annotations

import re
from collections.abc import AsyncGenerator
from typing import Protocol

from raftstorage.proto import raft_pb2 as pb

#: The value of `SnapshotManifest.format` for a snapshot that consists of the files of a RocksDB directory.
FORMAT = 1
#: Maximum bytes of file data in one message.
MAX_CHUNK_BYTES = 1 << 20
#: Limits for an incoming manifest. With 64 MiB RocksDB files, 100,000 files hold about 6 TB.
MAX_FILES = 100_000
MAX_MEMBERSHIP_BYTES = 1 << 20
MAX_INT64 = (1 << 63) - 1

_ID = re.compile(r"[0-9a-f]{32}")
_NAME = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_-]*(\.[A-Za-z0-9_-]+)*")
_MAX_NAME_LENGTH = 128


class SnapshotError(Exception):
    """Base class for snapshot transfer errors. The messages are written for operators."""


class SnapshotRefused(SnapshotError):
    """The offered snapshot is invalid or not needed. Nothing was written."""


class SnapshotTooLarge(SnapshotRefused):
    """There is not enough free disk space for the snapshot."""


class SourceFailed(SnapshotError):
    """The stream from the snapshot source failed. `final` is true if a retry would also fail."""

    def __init__(self, message: str, *, final: bool = False) -> None:
        super().__init__(message)
        self.final = final


class SnapshotCorrupt(SnapshotError):
    """The sender's data is corrupt, or has not been proved intact."""


class SnapshotUnavailable(SnapshotError):
    """The source did not deliver the snapshot. The message gives the most recent failure."""


class SnapshotSource(Protocol):
    """The source that a snapshot is fetched from: a peer over gRPC, or a fake in tests."""

    def open(self, request: pb.SnapshotRequest) -> AsyncGenerator[pb.SnapshotChunk, None]:
        """Open a snapshot stream, which the caller must close.

        The source adds the handshake (`hello`) to `request`. An empty chunk reports that a part of the next chunk
        has arrived. Raises SnapshotCorrupt if the source reports corrupt data, and otherwise SourceFailed.
        """


class SnapshotObserver(Protocol):
    """Receives snapshot metrics on the event loop. `NodeMetrics` implements it. Counts are in bytes."""

    def snapshot_sent(self, count: int) -> None: ...
    def snapshot_received(self, count: int) -> None: ...
    def snapshot_done(self, what: str, seconds: float) -> None:
        """Record a completed operation. `what` is "made", "served", "fetched" or "installed"."""

    def snapshot_failed(self, what: str) -> None:
        """Record a failed operation. `what` is "make", "serve", "fetch" or "install"."""

    def snapshot_progress(self, done: int, total: int) -> None:
        """Record the progress of the current fetch in bytes. Both values are 0 if no fetch is running."""


class NullSnapshotObserver:
    """A SnapshotObserver that ignores everything."""

    def snapshot_sent(self, count: int) -> None: ...
    def snapshot_received(self, count: int) -> None: ...
    def snapshot_done(self, what: str, seconds: float) -> None: ...
    def snapshot_failed(self, what: str) -> None: ...
    def snapshot_progress(self, done: int, total: int) -> None: ...


def is_file_name(name: str) -> bool:
    """Return whether `name` is a plain file name on every platform, without path separators or `..`."""
    return len(name) <= _MAX_NAME_LENGTH and _NAME.fullmatch(name) is not None


def check_manifest(manifest: pb.SnapshotManifest) -> None:
    """Raise SnapshotRefused if `manifest` is invalid."""
    if manifest.format != FORMAT:
        raise SnapshotRefused(
            f"the snapshot has format {manifest.format}, but this version supports only format {FORMAT}"
        )
    if not _ID.fullmatch(manifest.snapshot_id):
        raise SnapshotRefused(f"invalid snapshot id {manifest.snapshot_id[:64]!r}")
    for what, number in (("index", manifest.index), ("term", manifest.term)):
        if not 1 <= number <= MAX_INT64:
            raise SnapshotRefused(f"invalid snapshot {what}: {number}")
    if len(manifest.membership) > MAX_MEMBERSHIP_BYTES:
        raise SnapshotRefused(f"the snapshot's membership is too large: {len(manifest.membership)} bytes")
    if not 1 <= len(manifest.files) <= MAX_FILES:
        raise SnapshotRefused(f"invalid number of files in the snapshot: {len(manifest.files)}")
    names = set()
    for file in manifest.files:
        if not is_file_name(file.name):
            raise SnapshotRefused(f"invalid file name in the snapshot: {file.name[:64]!r}")
        if file.size > MAX_INT64 or (file.size == 0 and file.crc32c != 0):
            raise SnapshotRefused(
                f"invalid size or checksum for snapshot file {file.name}: {file.size} bytes, checksum "
                f"{file.crc32c:08x}"
            )
        names.add(file.name)
    if len(names) < len(manifest.files):
        raise SnapshotRefused("the snapshot contains duplicate file names")


def total_bytes(manifest: pb.SnapshotManifest) -> int:
    return sum(file.size for file in manifest.files)
