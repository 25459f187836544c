"""A store with corrupt values, blocks and blob files.

Damage is recorded beside the true data, and applied on each read. So the simulator knows what is corrupt without
using the product's checksums, and can still compare the true states of all nodes.
"""

from __future__ import annotations

import ast
import random
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple

from raftstorage.node.engine.schema import read_file_extent
from raftstorage.node.engine.store.kv import Change, Item
from raftstorage.node.engine.types import TableCorrupt

from tests.simulation.store import SimStore

#: A value has a flipped bit. A block is a range of keys whose reads fail, as in a table of RocksDB. A blob file
#: has a flipped bit within a chunk, and may also be a segment of the log.
VALUE, BLOCK, BLOB_FILE = KINDS = "a value", "a block", "a blob file"
BLOCK_KEYS = 3
BLOCK_ERROR = "Corruption: block checksum mismatch"
#: Carries the damage in a checkpoint, and so in a snapshot.
DAMAGE_FILE = "damage"


class Defect(NamedTuple):
    kind: str
    family: str
    key: bytes


class CorruptibleStore(SimStore):
    """Overwriting or deleting a key ends its damage. If `has_failed_compaction`, writes fail until a restart."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._damage: dict[tuple[str, bytes], str] = {}
        self.has_failed_compaction = False

    # ---- damage ----------------------------------------------------------------------------------------

    def corrupt(self, kind: str, family: str, rng: random.Random) -> bool:
        """Damage random data, and return whether there was any. `family` is ignored for a blob file."""
        keys = self._keys["kept" if kind == BLOB_FILE else family]
        if not keys:
            return False
        first = rng.randrange(len(keys))
        if kind == BLOB_FILE:
            name, offsets = self._locate_chunk(keys[first])
            return self.blob_files.flip_bit(name, rng.choice(offsets))
        for key in keys[first : first + (BLOCK_KEYS if kind == BLOCK else 1)]:
            self._damage.setdefault((family, key), kind)
        return True

    def list_defects(self) -> set[Defect]:
        defects = {Defect(kind, *where) for where, kind in self._damage.items()}
        flips = self.blob_files.list_flips()
        for key in self._keys["kept"] if flips else ():
            name, offsets = self._locate_chunk(key)
            if not set(offsets).isdisjoint(flips.get(name, ())):
                defects.add(Defect(BLOB_FILE, "kept", key))
        return defects

    def _locate_chunk(self, key: bytes) -> tuple[str, range]:
        extent = read_file_extent(key, self._values["kept"][key])
        return extent.file.hex(), range(extent.offset, extent.offset + extent.length)

    def undo_damage(self) -> None:
        self._damage = {}
        self.blob_files.set_flips({})

    @contextmanager
    def hide_damage(self) -> Iterator[None]:
        damage, flips = self._damage, self.blob_files.list_flips()
        self.undo_damage()
        try:
            yield
        finally:
            self._damage = damage
            self.blob_files.set_flips(flips)

    # ---- reads -----------------------------------------------------------------------------------------

    def _read(self, family: str, key: bytes, value: bytes) -> Item:
        kind = self._damage.get((family, key))
        if kind == BLOCK:
            raise TableCorrupt(f"cannot read the database: {BLOCK_ERROR}")
        if kind == VALUE:
            middle = len(value) // 2
            value = value[:middle] + bytes([value[middle] ^ 1]) + value[middle + 1 :]
        return key, value

    def get(self, family: str, key: bytes) -> bytes | None:
        value = super().get(family, key)
        return value and self._read(family, key, value)[1]

    def find_neighbors(self, family: str, key: bytes) -> tuple[Item | None, bytes | None]:
        item, following = super().find_neighbors(family, key)
        return item and self._read(family, *item), following

    def floor_key(self, family: str, key: bytes) -> bytes | None:
        found = super().floor_key(family, key)
        return found and self._read(family, found, self._values[family][found])[0]

    def floor_items(self, family: str, keys: Sequence[bytes]) -> list[Item | None]:
        return [item and self._read(family, *item) for item in super().floor_items(family, keys)]

    def scan(self, family: str, *bounds: Any, **limits: Any) -> Iterator[Item]:
        return (self._read(family, *item) for item in super().scan(family, *bounds, **limits))

    def scan_back(self, family: str, *bounds: Any, **limits: Any) -> Iterator[Item]:
        return (self._read(family, *item) for item in super().scan_back(family, *bounds, **limits))

    # ---- writes and copies -----------------------------------------------------------------------------

    def write(self, changes: Sequence[Change]) -> None:
        if self.has_failed_compaction:
            raise TableCorrupt(f"cannot write the database: {BLOCK_ERROR}")
        for family, key, _ in changes if self._damage else ():
            self._damage.pop((family, key), None)
        super().write(changes)
        self._forget_deleted_keys()

    def crash(self) -> None:
        super().crash()
        self.has_failed_compaction = False
        self._forget_deleted_keys()

    def _forget_deleted_keys(self) -> None:
        self._damage = {where: kind for where, kind in self._damage.items() if where[1] in self._values[where[0]]}

    def checkpoint(self, directory: Path) -> None:
        with self.hide_damage():
            super().checkpoint(directory)
        damage = self._damage, self.blob_files.list_flips()
        if any(damage):
            self._write_file(directory / DAMAGE_FILE, repr(damage).encode())
            self._disk.sync_directory(directory)

    def load_checkpoint(self, files: Mapping[str, bytes]) -> None:
        super().load_checkpoint({name: content for name, content in files.items() if name != DAMAGE_FILE})
        if DAMAGE_FILE in files:
            self._damage, flips = ast.literal_eval(files[DAMAGE_FILE].decode())
            self.blob_files.set_flips(flips)
