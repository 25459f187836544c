"""The ordered key-value store interface that the engine requires."""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterator, Sequence
from concurrent.futures import Future
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple, Protocol

from raftstorage.node.engine.store.blob_files import BlobFiles
from raftstorage.node.engine.types import EngineError, ErasureStep


class DeleteRange(NamedTuple):
    """A value for a `Change` that deletes all keys from the change's key up to, but not including, `end`."""

    end: bytes


class FamilyRange(NamedTuple):
    """The keys of a family from `start` up to, but not including, `end`."""

    family: str
    start: bytes
    end: bytes


class SkipLimitExceeded(Exception):
    """A scan gave up, rather than skip more than `max_skipped` deleted or overwritten keys for one item."""


#: A key and its value.
Item = tuple[bytes, bytes]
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

    Deleted keys cost time until they are compacted. `find_neighbors` and the `floor_` methods therefore consider
    only the keys of one object, which share their first 8 bytes. For scans, see `bounded_scan.py`.
    """

    @property
    def blob_files(self) -> BlobFiles:
        """The linked blob files, which all databases of a store share. A checkpoint does not include them."""

    def get(self, family: str, key: bytes) -> bytes | None: ...

    def get_many(self, family: str, keys: Sequence[bytes]) -> Sequence[bytes | None]:
        """Return the value of each key. This takes about half the time of calling `get` for each key."""

    def warm(self, family: str, keys: Sequence[bytes]) -> list[Future[None]]:
        """Start to read the keys into the caches, in other threads, and return those reads. No read fails.

        The store may skip some or all of the keys.
        """

    def find_neighbors(self, family: str, key: bytes) -> tuple[Item | None, bytes | None]:
        """Return the object's item with the greatest key <= `key`, and its smallest key > `key`, if they exist."""

    def floor_key(self, family: str, key: bytes) -> bytes | None:
        """Return the object's greatest key <= `key`, or None if there is no such key."""

    def floor_keys(self, family: str, keys: Sequence[bytes]) -> list[bytes | None]:
        """Return the `floor_key` of each key."""

    def floor_items(self, family: str, keys: Sequence[bytes]) -> list[tuple[bytes, bytes] | None]:
        """For each of the ascending `keys`, return the item at its `floor_key`, or None."""

    def scan(self, family: str, start: bytes, end: bytes | None = None, max_skipped: int = 0) -> Iterator[Item]:
        """Yield the items with `start` <= key < `end` in ascending order, from a view taken when iteration starts.

        Unless `max_skipped` is 0, the iteration may raise SkipLimitExceeded.
        """

    def scan_back(
        self, family: str, start: bytes, last: bytes | None = None, max_skipped: int = 0
    ) -> Iterator[Item]:
        """Yield the items with `start` >= key >= `last` in descending order. See `scan` for `max_skipped`."""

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

    def rewrite_files(
        self, spare_bytes: Callable[[], int], replaced: list[Path]
    ) -> Generator[ErasureStep, None, None]:
        """Like `reclaim_space`, but leave no deleted value in any file, and use at most `spare_bytes()` of disk.

        Adds the old files to `replaced`. Each disappears once no read uses it.
        """

    def pause_compactions(self, is_paused: bool) -> None:
        """Pause or resume automatic compactions. After one has read corrupt data, the store rejects all writes."""

    def checkpoint(self, directory: Path) -> None:
        """Copy the store into a new directory, and make the original durable. A crash invalidates the copy."""

    def close(self) -> None:
        """Close the store, after waiting for a running `flush` or `reclaim_space` step."""


def close_discarded_store(store: KeyValueStore) -> None:
    """Close a store whose data is no longer needed. Closing a corrupt store can fail, which then does no harm."""
    with suppress(EngineError):
        store.close()


def prefix_end(prefix: bytes) -> bytes:
    """Return a key above all keys that start with `prefix`, which must have a byte other than 0xFF."""
    return (int.from_bytes(prefix) + 1).to_bytes(len(prefix))


def scan_prefix(store: KeySpace, family: str, prefix: bytes, start: bytes = b"") -> Iterator[Item]:
    """Yield the items from `start` whose keys have the text `prefix`, without crossing the keys that follow."""
    return store.scan(family, start or prefix, prefix_end(prefix))
