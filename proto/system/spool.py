"""Bytes that wait in a file in place of memory. It has no name, and goes with its last user or the process."""

from __future__ import annotations

import tempfile
from pathlib import Path

from .shared_locks import shared_lock


class Spool:
    """For any number of threads. `directory` None: the system's one for temporary files."""

    def __init__(self, directory: Path | None = None) -> None:
        self._file = tempfile.TemporaryFile(dir=directory, buffering=0)  # noqa: SIM115 - it ends with this object
        self._lock = shared_lock()
        self.size = 0

    def __del__(self) -> None:
        if hasattr(self, "_file"):
            self._file.close()

    def add(self, data: bytes) -> int:
        """Adds bytes, and returns their place. OSError: there is no room, and nothing was added."""
        with self._lock:
            begin = self.size
            self._file.seek(begin)
            left = memoryview(data)
            while left:
                left = left[self._file.write(left) :]
            self.size = begin + len(data)
            return begin

    def read(self, begin: int, length: int) -> bytes:
        """What was added there. OSError."""
        with self._lock:
            self._file.seek(begin)
            parts = []
            while length and (part := self._file.read(length)):
                parts.append(part)
                length -= len(part)
        if length:
            raise OSError(f"a temporary file of {self.size} bytes ends too early")
        return parts[0] if len(parts) == 1 else b"".join(parts)
