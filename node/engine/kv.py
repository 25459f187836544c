"""The ordered key-value store interface that the engine requires, and an in-memory implementation."""

from __future__ import annotations

import io
from bisect import bisect_left, bisect_right, insort
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple, Protocol

from raftstorage.node.engine.blob_files import BlobFiles, NoBlobFiles


class DeleteRange(NamedTuple):
    """A value for a `Change` that deletes all keys from the change's key up to, but not including, `end`."""

    end: bytes


class FamilyRange(NamedTuple):
    """The keys of a family from `start` up to, but not including, `end`."""

    family: str
    start: bytes
    end: bytes


#: One write to the store, as (family, key, value). A value of None deletes the key.
Change = tuple[str, bytes, bytes | DeleteRange | None]

#: The key families (see `schema.py`). Their order determines the stored key prefixes, so only append to this list.
#: Families with large values are far from `records`, so that a record lookup never reads a huge adjacent value.
FAMILIES = (
    "records", "transactions", "ids", "id_order", "meta", "pages", "data", "packing", "uploads", "blobs", "kept",
    "offloaded",
)  # fmt: skip
#: For each family, the family in which all named databases store these keys (see `slots.py`).
NAMED_FAMILIES = {family: f"named {family}" for family in FAMILIES}
ALL_FAMILIES = (*FAMILIES, *NAMED_FAMILIES.values())


class KeySpace(Protocol):
    """The keys of one database, ordered bytewise within each family.

    A key space belongs to one thread. Other threads may call `find_neighbors`.
    """

    @property
    def blob_files(self) -> BlobFiles:
        """The linked blob files, which all databases of a store share. A checkpoint does not include them."""

    def get(self, family: str, key: bytes) -> bytes | None: ...

    def get_many(self, family: str, keys: Sequence[bytes]) -> Sequence[bytes | None]:
        """Return the value of each key. This takes about half the time of calling `get` for each key."""

    def find_neighbors(
        self, family: str, key: bytes, prefix_bytes: int = 0
    ) -> tuple[tuple[bytes, bytes] | None, bytes | None]:
        """Return the item with the greatest key <= `key`, and the smallest key > `key`. Either may be None.

        Pass `prefix_bytes=8` to consider only keys with the same oid. The lookup then does not have to skip the
        deleted keys of adjacent objects.
        """

    def floor_key(self, family: str, key: bytes) -> bytes | None:
        """Return the greatest key <= `key`, or None if there is no such key."""

    def floor_keys(self, family: str, keys: Sequence[bytes]) -> list[bytes | None]:
        """Return the `floor_key` of each key."""

    def floor_items(self, family: str, keys: Sequence[bytes]) -> list[tuple[bytes, bytes] | None]:
        """For each of the ascending `keys`, return the item with the greatest key <= that key, or None."""

    def scan(self, family: str, start: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Yield the items with key >= `start` in ascending order, from a view taken when iteration starts."""

    def scan_back(self, family: str, start: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Yield the items with key <= `start` in descending order."""

    def write(self, changes: Sequence[Change]) -> None:
        """Write the changes atomically: a crash keeps all changes or none."""


class KeyValueStore(KeySpace, Protocol):
    """The store that all databases of a node share. It is also the key space of the default database.

    Other threads may also call `flush` and `close`.
    """

    def prepare(self, changes: Sequence[Change]) -> Any:
        """Convert `changes` into the batch format that `write` handles fastest, without writing anything."""

    def write(self, changes: Sequence[Change] | Any) -> None:
        """Write a list of changes, or a batch from `prepare`, atomically: a crash keeps all changes or none."""

    @property
    def is_write_stalled(self) -> bool:
        """Whether `write` would block until earlier writes have reached the disk."""

    def bytes_used(self) -> int:
        """Return the approximate size of the store in bytes, on disk and in memtables."""

    def unflushed_bytes(self) -> int:
        """Return the approximate number of written bytes that are only in memory."""

    def flush(self) -> None:
        """Make all earlier writes durable. This may run in another thread, concurrently with other calls."""

    def reclaim_space(self, deleted: Sequence[FamilyRange] = ()) -> Iterator[int]:
        """Free the disk space of deleted keys, in steps. `deleted` lists large ranges that were deleted at once.

        A step may take seconds and may run in another thread, concurrently with other calls. It yields 0 on
        success, or the number of bytes of free disk space that were missing.
        """

    def checkpoint(self, directory: Path) -> None:
        """Copy the store into a new directory, and make the original durable. A crash invalidates the copy."""

    def close(self) -> None:
        """Close the store, after waiting for a running `flush` or `reclaim_space` step."""


class MemoryStore:
    """An in-memory `KeyValueStore` for tests and the simulator."""

    is_write_stalled = False
    blob_files: BlobFiles = NoBlobFiles()

    def __init__(self) -> None:
        self._values: dict[str, dict[bytes, bytes]] = {family: {} for family in ALL_FAMILIES}
        self._keys: dict[str, list[bytes]] = {family: [] for family in ALL_FAMILIES}

    def get(self, family: str, key: bytes) -> bytes | None:
        return self._values[family].get(key)

    def get_many(self, family: str, keys: Sequence[bytes]) -> Sequence[bytes | None]:
        return [self.get(family, key) for key in keys]

    def find_neighbors(
        self, family: str, key: bytes, prefix_bytes: int = 0
    ) -> tuple[tuple[bytes, bytes] | None, bytes | None]:
        keys = self._keys[family]
        position = bisect_right(keys, key)
        following = keys[position] if position < len(keys) else None
        if following is not None and following[:prefix_bytes] != key[:prefix_bytes]:
            following = None
        if position == 0 or keys[position - 1][:prefix_bytes] != key[:prefix_bytes]:
            return None, following
        found = keys[position - 1]
        return (found, self._values[family][found]), following

    def floor_key(self, family: str, key: bytes) -> bytes | None:
        keys = self._keys[family]
        position = bisect_right(keys, key)
        return keys[position - 1] if position else None

    def floor_keys(self, family: str, keys: Sequence[bytes]) -> list[bytes | None]:
        return [self.floor_key(family, key) for key in keys]

    def floor_items(self, family: str, keys: Sequence[bytes]) -> list[tuple[bytes, bytes] | None]:
        found = self.floor_keys(family, keys)
        return [None if key is None else (key, self._values[family][key]) for key in found]

    def scan(self, family: str, start: bytes) -> Iterator[tuple[bytes, bytes]]:
        keys, values = self._keys[family], self._values[family]
        for key in keys[bisect_left(keys, start) :]:
            yield key, values[key]

    def scan_back(self, family: str, start: bytes) -> Iterator[tuple[bytes, bytes]]:
        keys, values = self._keys[family], self._values[family]
        for key in reversed(keys[: bisect_right(keys, start)]):
            yield key, values[key]

    def prepare(self, changes: Sequence[Change]) -> Any:
        return changes

    def write(self, changes: Sequence[Change]) -> None:
        for family, key, value in changes:
            keys, values = self._keys[family], self._values[family]
            if isinstance(value, DeleteRange):
                key_range = slice(bisect_left(keys, key), bisect_left(keys, value.end))
                for deleted_key in keys[key_range]:
                    del values[deleted_key]
                del keys[key_range]
            elif value is None:
                if values.pop(key, None) is not None:
                    del keys[bisect_left(keys, key)]
            else:
                if key not in values:
                    insort(keys, key)
                values[key] = value

    def bytes_used(self) -> int:
        return sum(len(key) + len(value) for each in self._values.values() for key, value in each.items())

    def unflushed_bytes(self) -> int:
        """Return 0, because this store never writes to disk."""
        return 0

    def flush(self) -> None:
        """Do nothing, because this store is not durable."""

    def reclaim_space(self, deleted: Sequence[FamilyRange] = ()) -> Iterator[int]:
        """Yield nothing, because this store uses no disk space."""
        return iter(())

    def checkpoint(self, directory: Path) -> None:
        """Write a dump of the store to the file `memory` in a new directory."""
        directory.mkdir()
        (directory / "memory").write_bytes(self.dump())

    def dump(self) -> bytes:
        """Serialize all items in the format that `load` reads."""
        return b"".join(
            b"%d %d %d\n%b%b" % (number, len(key), len(value), key, value)
            for number, family in enumerate(ALL_FAMILIES)
            for key, value in self.scan(family, b"")
        )

    def load(self, dump: bytes) -> None:
        """Add the items from the output of `dump`. Raises ValueError or IndexError if the input is malformed."""
        file = io.BytesIO(dump)
        while line := file.readline():
            number, key, value = map(int, line.split())
            self.write([(ALL_FAMILIES[number], file.read(key), file.read(value))])

    def close(self) -> None:
        """Do nothing, because this store holds no resources."""
