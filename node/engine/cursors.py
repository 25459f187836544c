"""Searches among the revisions of one object.

To open an iterator of RocksDB takes as long as a search, and a search ten times as long as a step. So iterators
are kept until something is written: each shows the database as it was when it was opened. A thread that searches
has a cursor to itself.

An iterator in key order reads a block of each level for a search. One that stays with an object asks the tables'
filters first, and reads only the tables that have the object; but it cannot step to the next object.
"""

from __future__ import annotations

import rocksdict
from raftstorage.node.engine.api import EngineError

#: Greater than what keys have behind their beginnings.
BEHIND = b"\xff" * 64
#: Of a key's beginning that the tables' filters know: the family and an oid.
PREFIX_BYTES = 9
#: A key may be so many steps away. A search takes as long as about ten.
NEAR_STEPS = 8
#: So many deleted keys are passed over on the way to another object.
_DELETED = 256

#: A pair, and the key that follows.
Around = tuple[tuple[bytes, bytes] | None, bytes | None]


def in_order() -> rocksdict.ReadOptions:
    """For an iterator that goes from one prefix to another: without it, tables are left out."""
    options = rocksdict.ReadOptions()
    options.set_total_order_seek(True)
    return options


_STEPPING = in_order()
_STEPPING.set_max_skippable_internal_keys(_DELETED)
_STAYING = rocksdict.ReadOptions()
_STAYING.set_prefix_same_as_start(True)


class Cursor:
    """An iterator of each kind, opened when it is needed."""

    __slots__ = ("_at", "_database", "_latest", "_staying", "_stepping")

    def __init__(self, database: rocksdict.Rdict) -> None:
        self._database = database
        self._staying: rocksdict.RdictIter | None = None
        self._stepping: rocksdict.RdictIter | None = None
        self._at = BEHIND  # the key that `_stepping` stands at, if the latest search was by it
        self._latest = 0  # the prefix of that search

    def around(self, key: bytes) -> Around:
        """As `KeyValueStore.around` within an object, of a key with its family. EngineError."""
        prefix = key[:PREFIX_BYTES]
        before, self._latest = self._latest, int.from_bytes(prefix)
        if 0 < self._latest - before <= NEAR_STEPS and (answer := self._step(key, prefix)) is not None:
            return answer
        self._at = BEHIND
        pairs = self._staying
        if pairs is None:
            pairs = self._staying = self._database.iter(_STAYING)
        pairs.seek_for_prev(prefix + BEHIND)
        if not pairs.valid():
            check(pairs)
            return None, None
        at = pairs.key()
        if at <= key:  # as mostly: the newest revision is wanted
            return (at[1:], pairs.value()), None
        found = None
        pairs.seek_for_prev(key)
        if pairs.valid():
            found = pairs.key()[1:], pairs.value()
            pairs.next()
        else:
            check(pairs)
            pairs.seek(key)
        if not pairs.valid():
            check(pairs)
            return found, None
        return found, pairs.key()[1:]

    def _step(self, key: bytes, prefix: bytes) -> Around | None:
        """For objects that are asked for in the order of their oids. None: the object has many revisions, or the
        iterator cannot tell."""
        pairs, at = self._stepping, self._at
        if pairs is None:
            pairs = self._stepping = self._database.iter(_STEPPING)
        found, steps = None, 0
        while at <= key or at is BEHIND:
            if at is BEHIND or (steps == NEAR_STEPS and at < prefix):
                pairs.seek(prefix)
                steps = 0
            elif steps == NEAR_STEPS:
                return None
            else:
                if at.startswith(prefix):
                    found = at[1:], pairs.value()
                pairs.next()
                steps += 1
            if not pairs.valid():
                return None
            at = pairs.key()
        self._at = at
        return found, at[1:] if at.startswith(prefix) else None


def check(pairs: rocksdict.RdictIter) -> None:
    """An iterator that is not valid is at the end, or has failed: EngineError."""
    try:
        pairs.status()
    except Exception as error:  # rocksdict raises bare Exceptions
        raise EngineError(f"cannot read the database: {error}") from error
