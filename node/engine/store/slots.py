"""The key ranges of named databases.

A named database has a 16-bit *slot*. Its keys are stored in the families of `kv.NAMED_FAMILIES`, prefixed with the
slot. In `records` the slot replaces the first two bytes of the oid, so that RocksDB's fixed-length prefix filter
still selects one object. This halves the time of a lookup, and limits a named database to 48-bit oids.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from concurrent.futures import Future

from raftstorage.node.engine.store.blob_files import BlobFiles
from raftstorage.node.engine.store.kv import NAMED_FAMILIES, Change, DeleteRange, FamilyRange, Item, KeyValueStore

#: Slots are numbered from 0. The highest 16-bit value is only used as the end of the last slot's key range.
SLOT_COUNT = (1 << 16) - 1

_OID_PADDING = b"\0\0"
#: Sorts after the rest of any key in `records`.
_AFTER_ALL_RECORDS = b"\xff" * 15


def slot_ranges(slot: int) -> list[FamilyRange]:
    """Return the key ranges of a slot in the shared store."""
    return [FamilyRange(family, slot.to_bytes(2), (slot + 1).to_bytes(2)) for family in NAMED_FAMILIES.values()]


class SlotStore:
    """The `KeySpace` of one named database. It translates keys to and from the keys of the shared store."""

    def __init__(self, store: KeyValueStore, slot: int) -> None:
        self._store = store
        self._prefix = slot.to_bytes(2)
        self._end = (slot + 1).to_bytes(2)

    def _encode(self, family: str, key: bytes) -> bytes:
        if family != "records":
            return self._prefix + key
        # An oid beyond the limit must not be mistaken for the oid that has the same last six bytes.
        return self._prefix + (key[2:] if key[:2] <= _OID_PADDING else _AFTER_ALL_RECORDS)

    def _decode(self, family: str, key: bytes | None) -> bytes | None:
        """Return the database's key for a key of the shared store, or None if it belongs to another slot."""
        if key is None or key[:2] != self._prefix:
            return None
        return _OID_PADDING + key[2:] if family == "records" else key[2:]

    def _decode_item(self, family: str, item: tuple[bytes, bytes] | None) -> tuple[bytes, bytes] | None:
        if item is None or (key := self._decode(family, item[0])) is None:
            return None
        return key, item[1]

    def _decode_items(self, family: str, items: Iterator[tuple[bytes, bytes]]) -> Iterator[tuple[bytes, bytes]]:
        padding = _OID_PADDING if family == "records" else b""
        for key, value in items:
            yield padding + key[2:], value

    def encode_changes(self, changes: Sequence[Change]) -> list[Change]:
        """Return the changes to the shared store that make `changes` to this database."""
        prefix = self._prefix
        encoded: list[Change] = []
        for family, key, value in changes:
            if type(value) is DeleteRange:
                value = DeleteRange(self._encode(family, value.end))
            # `_encode` is inlined for the other families, because this loop runs for every commit.
            stored_key = self._encode(family, key) if family == "records" else prefix + key
            encoded.append((NAMED_FAMILIES[family], stored_key, value))
        return encoded

    @property
    def blob_files(self) -> BlobFiles:
        return self._store.blob_files

    def get(self, family: str, key: bytes) -> bytes | None:
        return self._store.get(NAMED_FAMILIES[family], self._encode(family, key))

    def get_many(self, family: str, keys: Sequence[bytes]) -> Sequence[bytes | None]:
        return self._store.get_many(NAMED_FAMILIES[family], [self._encode(family, key) for key in keys])

    def warm(self, family: str, keys: Sequence[bytes]) -> list[Future[None]]:
        return self._store.warm(NAMED_FAMILIES[family], [self._encode(family, key) for key in keys])

    def find_neighbors(self, family: str, key: bytes) -> tuple[Item | None, bytes | None]:
        if key[:2] != _OID_PADDING:
            return None, None
        found, following = self._store.find_neighbors(NAMED_FAMILIES[family], self._prefix + key[2:])
        return found and (_OID_PADDING + found[0][2:], found[1]), following and _OID_PADDING + following[2:]

    def floor_key(self, family: str, key: bytes) -> bytes | None:
        return self._decode(family, self._store.floor_key(NAMED_FAMILIES[family], self._encode(family, key)))

    def floor_keys(self, family: str, keys: Sequence[bytes]) -> list[bytes | None]:
        found = self._store.floor_keys(NAMED_FAMILIES[family], [self._encode(family, key) for key in keys])
        return [self._decode(family, key) for key in found]

    def floor_items(self, family: str, keys: Sequence[bytes]) -> list[tuple[bytes, bytes] | None]:
        found = self._store.floor_items(NAMED_FAMILIES[family], [self._encode(family, key) for key in keys])
        return [self._decode_item(family, item) for item in found]

    def scan(self, family: str, start: bytes, end: bytes | None = None, max_skipped: int = 0) -> Iterator[Item]:
        bound = self._end if end is None else self._encode(family, end)
        items = self._store.scan(NAMED_FAMILIES[family], self._encode(family, start), bound, max_skipped)
        return self._decode_items(family, items)

    def scan_back(
        self, family: str, start: bytes, last: bytes | None = None, max_skipped: int = 0
    ) -> Iterator[Item]:
        bound = self._encode(family, last or b"")
        items = self._store.scan_back(NAMED_FAMILIES[family], self._encode(family, start), bound, max_skipped)
        return self._decode_items(family, items)

    def write(self, changes: Sequence[Change]) -> None:
        self._store.write(self.encode_changes(changes))
