"""The staging directory that a snapshot is fetched into.

After a restart, partly fetched files are reused as far as their checksums match. The directory contains:

    manifest    a CRC32C (4 bytes, big-endian), followed by the serialized SnapshotManifest
    positions   one line per resume point: the file's checksum and size, the number of bytes written, the
                checksum of those bytes, and the file name. This is only a hint: the bytes are verified again.
    files/      the snapshot's files, each written sequentially
"""

from __future__ import annotations

import logging
import re
import struct
from collections import defaultdict
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import google_crc32c
from google.protobuf.message import DecodeError
from raftstorage.node.snapshots.files import (
    SnapshotFiles,
    Worker,
    extend_checksum,
    open_descriptor,
    remove_tree,
    write_durably,
)
from raftstorage.node.snapshots.install import mark_disposable, remove_database
from raftstorage.node.snapshots.rate_limit import RateLimiter
from raftstorage.node.snapshots.types import MAX_CHUNK_BYTES, SnapshotError, SnapshotRefused, check_manifest
from raftstorage.proto import raft_pb2 as pb

log = logging.getLogger(__name__)

#: The entries of the staging directory. Any others are not the node's.
STAGED_NAME = re.compile(r"files|(manifest|positions)(\.tmp)?")

_CRC = struct.Struct(">I")
_Key = tuple[str, int, int]  # A file is identified by its name, size and checksum.


class BadChunk(SnapshotError):
    """A received chunk is inconsistent with the manifest."""


@dataclass(slots=True)
class _StagedFile:
    """The transfer state of one file. `position` bytes have been written, and `crc` is their checksum."""

    file: pb.SnapshotFile
    position: int = 0
    crc: int = 0
    saved_position: int = 0
    complete: bool = False


class StagingArea:
    """Writes a snapshot into the staging directory, and tracks which bytes are still missing.

    Call `load` first, `begin` to start a different snapshot, `write` for each chunk, and `finish` at the end.

    After every `sync_bytes` bytes, the file is synced and a resume point is saved. This bounds both the data that
    a crash loses and the dirty data that a sync of the Raft log may have to wait for.

    If `write` or `finish` raises OSError, the disk has failed, and the file that was being written is removed.
    """

    def __init__(
        self, directory: Path, files: SnapshotFiles, worker: Worker, limiter: RateLimiter, sync_bytes: int
    ) -> None:
        self._directory = directory
        self._files_directory = directory / "files"
        self._files = files
        self._worker = worker
        self._extend_checksum = partial(extend_checksum, worker, limiter, files)
        self._sync_bytes = sync_bytes
        self._staged: dict[str, _StagedFile] = {}
        self._open: tuple[_StagedFile, int] | None = None
        self.manifest: pb.SnapshotManifest | None = None

    @property
    def done_bytes(self) -> int:
        return sum(part.position for part in self._staged.values())

    @property
    def is_complete(self) -> bool:
        return self.manifest is not None and all(part.complete for part in self._staged.values())

    def request(self) -> pb.SnapshotRequest:
        """Return a request for the missing data, or for any snapshot if no fetch has begun."""
        if self.manifest is None:
            return pb.SnapshotRequest()
        have = [
            pb.SnapshotPosition(file=name, bytes=part.position)
            for name, part in self._staged.items()
            if part.position
        ]
        return pb.SnapshotRequest(snapshot_id=self.manifest.snapshot_id, received=have)

    async def available_bytes(self) -> int:
        """Return the bytes available for a snapshot: the free space plus the staged files. May raise OSError."""
        return await self._worker.run(self._available_bytes)

    async def load(self) -> None:
        """Load the files of an earlier fetch, keeping the data that matches its checksums. May raise OSError."""
        self.manifest = await self._worker.run(self._read_manifest)
        self._staged = {}
        if self.manifest is None:
            return
        await self._worker.run(self._repair)
        resume_points = await self._worker.run(self._read_resume_points)
        for file in self.manifest.files:
            staged = self._staged[file.name] = _StagedFile(file)
            await self._recover_file(staged, resume_points.get(_key(file), {}))

    async def begin(self, manifest: pb.SnapshotManifest) -> None:
        """Start staging the snapshot described by a validated `manifest`.

        Files that are identical in the previously staged snapshot are kept, and the others are removed. May raise
        OSError.
        """
        same = {_key(part.file): part for part in self._staged.values() if part.position or part.complete}
        staged_files = {file.name: same.get(_key(file)) or _StagedFile(file) for file in manifest.files}
        keep = {name for name, part in staged_files.items() if part.position}
        await self.close()
        await self._worker.run(partial(self._begin, manifest, keep, list(staged_files.values())))
        self.manifest, self._staged = manifest, staged_files
        for staged in staged_files.values():
            if staged.file.size == 0:
                staged.complete = True

    async def write(self, data: pb.SnapshotData) -> None:
        """Write a chunk. Raises BadChunk if it is corrupt or out of order, and OSError if the disk fails."""
        staged = self._staged.get(data.file)
        if staged is None:
            raise BadChunk(f"received data for {data.file[:64]!r}, which is not in the snapshot")
        end = data.offset + len(data.data)
        if data.offset != staged.position or end > staged.file.size or not 0 < len(data.data) <= MAX_CHUNK_BYTES:
            raise BadChunk(
                f"received bytes {data.offset} to {end} of {data.file}, expected a chunk at offset "
                f"{staged.position}"
            )
        await self._worker.run(partial(self._write, staged, data))
        if staged.position == staged.file.size:
            await self._verify_complete_file(staged)

    async def close(self) -> None:
        """Close the file that is being written, and save a resume point at its end."""
        await self._worker.run(self._close)

    async def finish(self, target: Path) -> None:
        """Durably rename the complete snapshot to `target`. Raises OSError on failure."""
        if not self.is_complete or self.manifest is None:
            raise SnapshotError("cannot finish an incomplete snapshot")
        await self._worker.run(partial(self._finish, target))
        self.manifest, self._staged = None, {}

    async def discard(self) -> None:
        """Remove the staging directory. Raises OSError on failure."""
        await self.close()
        await self._worker.run(self._remove_directory)
        self.manifest, self._staged = None, {}

    # ---- verification --------------------------------------------------------------------------------

    async def _recover_file(self, staged: _StagedFile, resume_points: dict[int, int]) -> None:
        """Find the last resume point up to which the file matches its checksum, and truncate the file there."""
        if staged.file.size == 0:
            resume_points = {0: 0}
        path = self._files_directory / staged.file.name
        try:
            async with open_descriptor(self._worker, self._files, partial(self._files.open, path)) as descriptor:
                # If a sync failed before the restart, some bytes may be in the page cache but not on the disk.
                await self._worker.run(partial(self._files.sync, descriptor))
                await self._worker.run(partial(self._files.drop_page_cache, descriptor))
                offset = crc = 0
                for resume_point in sorted(resume_points):
                    offset, crc = await self._extend_checksum(descriptor, offset, resume_point, crc)
                    if offset < resume_point:
                        break
                    if crc == resume_points[resume_point]:
                        staged.position, staged.crc = resume_point, crc
                staged.saved_position = staged.position
                if staged.position == staged.file.size and staged.crc != staged.file.crc32c:
                    staged.position = staged.crc = staged.saved_position = 0
                staged.complete = staged.position == staged.file.size
                await self._worker.run(partial(self._files.truncate, descriptor, staged.position))
        except FileNotFoundError:
            if staged.file.size == 0:
                await self._worker.run(partial(self._make_empty, path))
                staged.complete = True

    async def _verify_complete_file(self, staged: _StagedFile) -> None:
        """Read a fully received file back from the disk, and verify its checksum."""
        await self.close()
        path = self._files_directory / staged.file.name
        async with open_descriptor(
            self._worker, self._files, partial(self._files.open_to_read, path)
        ) as descriptor:
            offset, crc = await self._extend_checksum(descriptor, 0, staged.file.size, 0)
        if offset == staged.file.size and crc == staged.file.crc32c:
            staged.complete = True
            return
        await self._worker.run(partial(self._discard_file, staged))
        raise BadChunk(f"{staged.file.name} does not match its checksum")

    # ---- blocking calls that run in the worker -------------------------------------------------------

    def _read_manifest(self) -> pb.SnapshotManifest | None:
        try:
            data = self._files.read_all(self._directory / "manifest")
        except FileNotFoundError:
            return None
        body = data[_CRC.size :]
        try:
            if len(data) < _CRC.size or _CRC.unpack_from(data)[0] != google_crc32c.value(body):
                raise SnapshotRefused("checksum mismatch")
            manifest = pb.SnapshotManifest.FromString(body)
            check_manifest(manifest)
        except (SnapshotRefused, DecodeError) as error:
            log.warning(
                "invalid snapshot manifest %s: %s; discarding the partly fetched snapshot",
                self._directory / "manifest",
                error,
            )
            return None
        return manifest

    def _available_bytes(self) -> int:
        files = self._files
        try:
            used = sum(
                files.info(self._files_directory / name).size for name in files.names(self._files_directory)
            )
        except FileNotFoundError:
            used = 0
        return used + files.free_bytes(self._directory.parent)

    def _read_resume_points(self) -> dict[_Key, dict[int, int]]:
        """Return the saved resume points of each file, as a mapping from position to the checksum up to there."""
        resume_points: defaultdict[_Key, dict[int, int]] = defaultdict(dict)
        lines = self._files.read_all(self._directory / "positions").decode(errors="replace").splitlines()
        for line in lines:
            fields = line.split(" ", 4)
            try:
                crc, prefix = int(fields[0], 16), int(fields[3], 16)
                size, position = int(fields[1]), int(fields[2])
                if 0 < position <= size:
                    resume_points[fields[4], size, crc][position] = prefix
            except (ValueError, IndexError):  # Skip a line that a crash left incomplete.
                continue
        return resume_points

    def _repair(self) -> None:
        """Create the `files` directory and the `positions` file, in case a crash left them missing."""
        self._files.make_directory(self._files_directory)
        if "positions" not in self._files.names(self._directory):
            write_durably(self._files, self._directory / "positions", b"")

    def _begin(self, manifest: pb.SnapshotManifest, keep: set[str], staged_files: list[_StagedFile]) -> None:
        files = self._files
        files.make_directory(self._files_directory)
        for name in files.names(self._files_directory):
            if name not in keep:
                files.remove(self._files_directory / name)
        lines = "".join(_resume_point_line(part) for part in staged_files if part.position)
        write_durably(files, self._directory / "positions", lines.encode())
        for staged in staged_files:
            if staged.file.size == 0:
                self._make_empty(self._files_directory / staged.file.name)
        files.sync_directory(self._files_directory)
        body = manifest.SerializeToString()
        write_durably(files, self._directory / "manifest", _CRC.pack(google_crc32c.value(body)) + body)
        files.sync_directory(self._directory.parent)

    def _make_empty(self, path: Path) -> None:
        descriptor = self._files.create_empty(path)
        try:
            self._files.sync(descriptor)
        finally:
            self._files.close(descriptor)

    def _write(self, staged: _StagedFile, data: pb.SnapshotData) -> None:
        content = data.data
        if google_crc32c.value(content) != data.crc32c:
            raise BadChunk(f"checksum mismatch in the chunk at offset {data.offset} of {data.file}")
        if self._open is None or self._open[0] is not staged:
            self._close()
            path = self._files_directory / staged.file.name
            self._open = staged, self._files.open(path) if staged.position else self._files.create_empty(path)
        try:
            self._files.write(self._open[1], content, staged.position)
            staged.position += len(content)
            staged.crc = google_crc32c.extend(staged.crc, content)
            if staged.position - staged.saved_position >= self._sync_bytes or staged.position == staged.file.size:
                self._files.sync(self._open[1])
                self._save_resume_point(staged)
        except OSError:
            self._discard_file(staged)
            raise

    def _save_resume_point(self, staged: _StagedFile) -> None:
        path = self._directory / "positions"
        descriptor = self._files.open(path)
        try:
            self._files.write(descriptor, _resume_point_line(staged).encode(), self._files.info(path).size)
        finally:
            self._files.close(descriptor)
        staged.saved_position = staged.position

    def _close(self) -> None:
        if self._open is None:
            return
        (staged, descriptor), self._open = self._open, None
        try:
            if staged.position > staged.saved_position:
                self._save_resume_point(staged)
        finally:
            self._files.close(descriptor)

    def _discard_file(self, staged: _StagedFile) -> None:
        """Remove a file whose content is corrupt, or is unknown after a failed write."""
        if self._open is not None:
            descriptor, self._open = self._open[1], None
            self._files.close(descriptor)
        staged.position = staged.crc = staged.saved_position = 0
        staged.complete = False
        with suppress(FileNotFoundError):
            self._files.remove(self._files_directory / staged.file.name)

    def _finish(self, target: Path) -> None:
        files = self._files
        found, expected = set(files.names(self._files_directory)), set(self._staged)
        if found != expected:
            raise OSError(f"{self._files_directory} has missing or unexpected files: {sorted(found ^ expected)}")
        files.sync_directory(self._files_directory)
        remove_database(target, files)
        mark_disposable(target, files)
        files.rename(self._files_directory, target)
        files.sync_directory(target.parent)
        self._remove_directory()
        files.sync_directory(target.parent)

    def _remove_directory(self) -> None:
        """Remove the staged files, and then the directory unless it has other files."""
        files = self._files
        with suppress(FileNotFoundError):
            for name in filter(STAGED_NAME.fullmatch, files.names(self._directory)):
                if files.is_directory(path := self._directory / name):
                    remove_tree(files, path)
                else:
                    files.remove(path)
            if not files.names(self._directory):
                files.remove_directory(self._directory)


def _key(file: pb.SnapshotFile) -> _Key:
    return file.name, file.size, file.crc32c


def _resume_point_line(staged: _StagedFile) -> str:
    """Format a line of `positions`. It starts with a newline, because a crash may have left a partial line."""
    file = staged.file
    return f"\n{file.crc32c:08x} {file.size} {staged.position} {staged.crc:08x} {file.name}\n"
