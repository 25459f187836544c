"""Simulated blob files: log segments that the database has hard-linked. See `engine.blob_files`."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from pathlib import Path

from raftstorage.node.engine.store.blob_files import SUFFIX, LogSegment

from tests.simulation.disk import SimFiles, _File
from tests.simulation.model_disk import ModelDisk
from tests.support.memory_store import NoBlobFiles

#: File contents by name. A copy of a directory shares no files with the original.
BlobFileContents = dict[str, bytes]


class SimBlobFiles(NoBlobFiles):
    """Blob files that are linked from `log`. Checkpoints are written to `disk`.

    Only an embedded database adopts whole files. `add_file` stands in for the link that it makes.
    """

    def __init__(self, log: SimFiles, disk: ModelDisk, point: Callable[[str], None]) -> None:
        self._log = log
        self._disk = disk
        self._point = point
        self._files: dict[str, _File] = {}

    def link_segment(self, source: LogSegment) -> bool:
        """Link a segment. A crash before the link leaves no file, and a crash after it leaves an unreferenced
        file.
        """
        if self._files.get(source.name) is not self._log.linked(source.path):
            self._point("before link")
            self._files[source.name] = self._log.linked(source.path)
            self._point("after link")
        return True

    def add_file(self, name: str, content: bytes) -> None:
        self._files[name] = _File(bytearray(content), bytearray(content))

    def register(self, name: str) -> None:
        if name not in self._files:
            raise FileNotFoundError(name)

    def read(self, name: str, offset: int, length: int) -> bytes:
        if name not in self._files:
            raise FileNotFoundError(name)
        return self._files[name].read(offset, length)

    def sizes(self) -> dict[str, int]:
        return {name: len(file.content) for name, file in self._files.items()}

    def remove(self, names: Collection[str]) -> None:
        for name in names:
            self._point("before unlink")
            del self._files[name]
            self._point("after unlink")

    def link_into(self, directory: Path, active_segment: str) -> bool:
        for name, file in self._files.items():
            if name != active_segment:
                self._put(directory, name, bytes(file.content))
        return active_segment in self._files

    def copy_into(self, directory: Path, name: str, size: int) -> None:
        self._put(directory, name, bytes(self._files[name].content[:size]))

    def _put(self, directory: Path, name: str, content: bytes) -> None:
        descriptor = self._disk.create_empty(directory / (name + SUFFIX))
        self._disk.write(descriptor, content, 0)
        self._disk.sync(descriptor)
        self._disk.close(descriptor)
        self._disk.sync_directory(directory)

    def flip_bit(self, name: str, offset: int) -> bool:
        """Corrupt a file, or return False if the log would take the damage for a torn write."""
        if self._log.is_in_last_write(file := self._files[name], offset):
            return False
        file.flips = sorted({*file.flips, offset})
        return True

    def list_flips(self) -> dict[str, Sequence[int]]:
        return {name: file.flips for name, file in self._files.items() if file.flips}

    def set_flips(self, flips: Mapping[str, Sequence[int]]) -> None:
        for name, file in self._files.items():
            file.flips = flips.get(name, ())

    def image(self) -> BlobFileContents:
        """Return the contents of all files, as in a copy of the disk."""
        return {name: bytes(file.content) for name, file in self._files.items()}

    def restore(self, files: BlobFileContents) -> None:
        self._files = {name: _File(bytearray(content), bytearray(content)) for name, content in files.items()}
