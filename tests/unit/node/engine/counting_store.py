"""A key-value store that counts how it is accessed."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

from raftstorage.node.engine.store.kv import Change

from tests.support.memory_store import MemoryStore


class CountingStore(MemoryStore):
    """A store that counts reads, lookups, writes and the bytes involved."""

    def __init__(self) -> None:
        super().__init__()
        self.lookups = self.changed = self.bytes = 0

    def counted(self) -> tuple[int, int, int]:
        """Return (reads, changes, bytes) since the last call."""
        found = self.lookups, self.changed, self.bytes
        self.lookups = self.changed = self.bytes = 0
        return found

    def get(self, family: str, key: bytes) -> bytes | None:
        value = super().get(family, key)
        self.lookups += 1
        self.bytes += len(value or b"")
        return value

    def floor_key(self, family: str, key: bytes) -> bytes | None:
        self.lookups += 1
        return super().floor_key(family, key)

    def scan(self, family: str, start: bytes, *limits: Any) -> Iterator[tuple[bytes, bytes]]:
        for key, value in super().scan(family, start, *limits):
            self.lookups += 1
            self.bytes += len(value)
            yield key, value

    def scan_back(self, family: str, start: bytes, *limits: Any) -> Iterator[tuple[bytes, bytes]]:
        for key, value in super().scan_back(family, start, *limits):
            self.lookups += 1
            self.bytes += len(value)
            yield key, value

    def write(self, changes: Sequence[Change]) -> None:
        super().write(changes)
        self.changed += len(changes)
        self.bytes += sum(len(key) + len(value or b"") for _family, key, value in changes)
