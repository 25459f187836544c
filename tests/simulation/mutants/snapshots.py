"""Mutants of the transfer and installation of snapshot files."""

from __future__ import annotations

from contextlib import AbstractContextManager
from pathlib import Path
from unittest import mock

import google_crc32c
from raftstorage.node.snapshots import install
from raftstorage.node.snapshots.files import SnapshotFiles
from raftstorage.node.snapshots.staging import StagingArea, _StagedFile
from raftstorage.proto import raft_pb2 as pb

from tests.simulation.mutants import raft_changes as changes
from tests.simulation.snapshots import NodeDisk


def ignores_snapshot_checksums() -> AbstractContextManager[object]:
    original = StagingArea._write

    def write(self: StagingArea, part: _StagedFile, data: pb.SnapshotData) -> None:
        data.crc32c = google_crc32c.value(data.data)
        original(self, part, data)

    async def complete(self: StagingArea, part: _StagedFile) -> None:
        await self.close()
        part.complete = True

    return changes.together(
        mock.patch.object(StagingArea, "_write", write),
        mock.patch.object(StagingArea, "_verify_complete_file", complete),
    )


def resumes_after_unsynced_data() -> AbstractContextManager[object]:
    """After a crash, trust the whole of a partial file, including data that was never synced."""

    async def verify(self: StagingArea, part: _StagedFile, marks: dict[int, int]) -> None:
        path = self._files_directory / part.file.name
        if path.name in self._files.names(self._files_directory):
            content = self._files.read_all(path)[: part.file.size]
            part.position = part.saved_position = len(content)
            part.crc = google_crc32c.value(content)
            part.complete = part.position == part.file.size

    return mock.patch.object(StagingArea, "_recover_file", verify)


def installs_what_is_not_synced() -> AbstractContextManager[object]:
    """Never sync the files of an incoming snapshot."""
    original = NodeDisk._step

    def step(self: NodeDisk, step: str) -> bool:
        return original(self, step) and not step.startswith("sync /node/incoming")

    return mock.patch.object(NodeDisk, "_step", step)


def switches_databases_without_a_sync() -> AbstractContextManager[object]:
    """Do not sync the pointer to the current database, although the log is reset right afterwards."""

    def write(files: SnapshotFiles, path: Path, content: bytes) -> None:
        temporary = path.with_name(path.name + ".tmp")
        descriptor = files.create_empty(temporary)
        files.write(descriptor, content, 0)
        files.close(descriptor)
        files.rename(temporary, path)

    return mock.patch.object(install, "write_durably", write)
