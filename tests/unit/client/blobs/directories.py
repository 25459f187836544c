"""Helpers for the blob directory tests."""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path

from raftstorage.client.blobs.layout import CacheLayout
from ZODB.utils import p64

CLUSTER = "ab" * 16
SERIAL = p64(5)


class FakeDownloader:
    """A fake download function that returns `size` bytes for any oid, records its calls and runs hooks."""

    def __init__(self, size: int = 100) -> None:
        self.size = size
        self.requested: list[int] = []
        self.before: Callable[[], object] = lambda: None
        self.after: Callable[[], object] = lambda: None

    def __call__(self, oid: bytes, serial: bytes, descriptor: int) -> int:
        number = int.from_bytes(oid)
        self.requested.append(number)
        self.before()
        rest = memoryview(bytes([number % 256]) * self.size)
        while rest:
            rest = rest[os.write(descriptor, rest) :]
        self.after()
        return self.size


def committed_oids(directory: Path) -> list[int]:
    """Return the oids of the blobs in the directory."""
    return sorted(
        int(path.name.partition(".")[0]) * CacheLayout.directories + int(path.parent.name)
        for path in directory.glob("*/*.blob")
    )


def stray_files(directory: Path) -> list[str]:
    """Return the files in a blob directory that are not committed blobs, locks or markers."""
    return sorted(
        str(path.relative_to(directory))
        for path in directory.rglob("*")
        if path.is_file()
        and path.suffix not in (".blob", ".lock")
        and path.name not in (".layout", ".cluster", ".history", "growth")
    )
