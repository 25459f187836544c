"""The file `newest-segment`. Without it, a log that has lost its newest segments would look like a shorter log.

A number is recorded only after its segment is durable, and no release deletes its newest segment or reuses a
number. So the record is never above the newest segment of an intact log, even after a crash, or after an older
release has run without updating it. The file is outside `log/`, so that it outlives the loss of that directory.
"""

from __future__ import annotations

import errno
import logging
from pathlib import Path

from raftstorage.node.engine.schema import seal, unseal
from raftstorage.node.engine.types import EngineError
from raftstorage.node.snapshots.files import SYSTEM_FILES, SnapshotFiles, write_durably

log = logging.getLogger(__name__)

FILE = "newest-segment"
_NUMBER_BYTES = 8


class SegmentRecord:
    """The recorded number of the newest log segment in the data directory whose directory id is `instance`."""

    def __init__(self, directory: Path, instance: str, files: SnapshotFiles = SYSTEM_FILES) -> None:
        self.directory = directory
        self._instance = instance.encode()
        self._files = files

    def read(self) -> int:
        """Return the number, or 0 if the record is missing, unreadable, or belongs to another directory id."""
        try:
            content = unseal(FILE, b"", self._files.read_all(self.directory / FILE))
        except FileNotFoundError:
            return 0
        except (OSError, EngineError):
            log.warning("cannot read %s, so a missing log segment would not be detected", self.directory / FILE)
            return 0
        return int.from_bytes(content[:_NUMBER_BYTES]) if content[_NUMBER_BYTES:] == self._instance else 0

    def write(self, sequence: int) -> None:
        """Replace the number atomically and durably. May raise OSError."""
        write_durably(self._files, self.directory / FILE, seal(sequence.to_bytes(_NUMBER_BYTES) + self._instance))

    def advance(self, sequence: int) -> None:
        """Record a durable segment. Raises OSError only if the disk has failed, because an old number is safe."""
        try:
            if self.read() != sequence:
                self.write(sequence)
        except OSError as error:
            if error.errno == errno.EIO:
                raise
            log.warning("cannot record log segment %d, so its loss would not be detected: %s", sequence, error)
