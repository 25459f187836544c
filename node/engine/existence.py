"""A cache of which objects exist in the databases that are being filled.

A restored record has no base serial, so its object matters only for the number of objects. Looking the object up
would be the only read of a copy whose cost grows with the database.

That number is replicated state, so every answer must agree with `Reader.current_serial`. The rule:

- An object *exists* if the latest record that the cache has seen for it has data.
- An object is *absent* if the cache has seen no record for it, and the oid was unused when the cache began.
- Any other object is *unknown*, and is looked up. That includes a deleted object, which exists until a pack.

The cache must therefore see every record that is written while it lasts, and garbage collection discards it. It
sees the records of fragments before their transaction commits, so it is not asked while fragments are open or
orphaned. Their objects become unknown when orphaned fragments are cleaned up, or when an interleaved commit writes
an older record after them. Discarding the cache is always safe.

Fragments and their final commit still look their objects up, because they store conflicts with exact serials.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field

#: A block has one byte for each of 4,096 consecutive oids.
BLOCK_BITS = 12
#: The limit for all databases of a node: 64 MiB, or 67 million consecutive oids.
MAX_BLOCKS = 1 << 14

_UNSEEN, _EXISTS, _UNKNOWN = range(3)
_OFFSET_MASK = (1 << BLOCK_BITS) - 1
_EMPTY_BLOCK = bytes(1 << BLOCK_BITS)
_OID_LIMIT = 1 << 64


@dataclass
class _Marks:
    """What the cache has seen of one database. An unseen oid is absent if it is at least `absent_from`."""

    absent_from: int
    blocks: dict[int, bytearray] = field(default_factory=dict)


class ExistenceCache:
    """The cache of one node. Each method takes the number of a database."""

    def __init__(self) -> None:
        self._databases: dict[int, _Marks] = {}
        self.block_count = 0

    def begin(self, database: int, first_unused_oid: int) -> None:
        """Begin to cache a database, unless it is cached already."""
        if database not in self._databases:
            self._databases[database] = _Marks(first_unused_oid)

    def discard(self, database: int) -> None:
        """Forget a database, and free its memory."""
        if (marks := self._databases.pop(database, None)) is not None:
            self.block_count -= len(marks.blocks)

    def classify(self, database: int, oids: Sequence[bytes]) -> tuple[list[bytes], list[bytes]]:
        """Return the absent objects and the unknown objects among `oids`. The others exist."""
        if (marks := self._databases.get(database)) is None:
            return [], list(oids)
        absent, unknown = list[bytes](), list[bytes]()
        find_block, absent_from = marks.blocks.get, marks.absent_from
        for oid in oids:
            number = int.from_bytes(oid)
            mark = find_block(number >> BLOCK_BITS, _EMPTY_BLOCK)[number & _OFFSET_MASK]
            if mark == _UNSEEN and number >= absent_from:
                absent.append(oid)
            elif mark != _EXISTS:
                unknown.append(oid)
        return absent, unknown

    def mark_existing(self, database: int, oids: Iterable[bytes]) -> None:
        """Record that the objects have got records with data."""
        self._mark(database, oids, _EXISTS)

    def mark_unknown(self, database: int, oids: Iterable[bytes]) -> None:
        """Record that the objects were deleted, or that their records last seen may not become current."""
        self._mark(database, oids, _UNKNOWN)

    def _mark(self, database: int, oids: Iterable[bytes], mark: int) -> None:
        if (marks := self._databases.get(database)) is None:
            return
        blocks = marks.blocks
        for number in map(int.from_bytes, oids):
            block = number >> BLOCK_BITS
            if block not in blocks:
                if self.block_count >= MAX_BLOCKS:
                    marks.absent_from = _OID_LIMIT  # this object stays unseen, although it has a record
                    continue
                blocks[block] = bytearray(_EMPTY_BLOCK)
                self.block_count += 1
            blocks[block][number & _OFFSET_MASK] = mark
