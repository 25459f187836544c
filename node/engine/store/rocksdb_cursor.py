"""Finds the neighbors of keys in a RocksDB database, with iterators that are reused between lookups."""

from __future__ import annotations

import rocksdict
from raftstorage.node.engine.store.errors import is_skip_limit, translate_error
from raftstorage.node.engine.store.kv import SkipLimitExceeded

#: A suffix that sorts after the remainder of any real key.
MAX_KEY_SUFFIX = b"\xff" * 64
#: Length of the key prefix that the Bloom filters index: the family byte and an oid.
PREFIX_BYTES = 9
#: Maximum number of iterator steps to try before seeking. A seek costs about as much as ten steps.
MAX_ITERATOR_STEPS = 8
#: After this many lookups in oid order, a cursor stops adding the blocks that it steps through to the cache. A
#: long scan would otherwise fill the cache, and evict the blocks that other reads need.
MAX_CACHED_SCAN_OBJECTS = 10_000
#: Maximum number of deleted keys that an iterator skips while it steps to another object.
MAX_SKIPPED_TOMBSTONES = 32
#: The result of `find_neighbors`: the item at or before a key, and the next key.
Neighbors = tuple[tuple[bytes, bytes] | None, bytes | None]


def total_order_options(max_skipped: int = 0) -> rocksdict.ReadOptions:
    """Return read options for an iterator that crosses key prefixes. Without them, RocksDB would skip tables."""
    options = rocksdict.ReadOptions()
    options.set_total_order_seek(True)
    options.set_max_skippable_internal_keys(max_skipped)
    return options


_STEP_OPTIONS = total_order_options(MAX_SKIPPED_TOMBSTONES)
_SCAN_OPTIONS = total_order_options(MAX_SKIPPED_TOMBSTONES)
_SCAN_OPTIONS.fill_cache(False)  # type: ignore[call-arg]  # The type stub of rocksdict is wrong here.
PREFIX_OPTIONS = rocksdict.ReadOptions()
PREFIX_OPTIONS.set_prefix_same_as_start(True)


class Cursor:
    """A pair of reusable, lazily opened iterators for finding a revision of an object.

    Opening a RocksDB iterator costs as much as a seek, and a seek costs ten times as much as a step, so iterators
    are reused. An iterator sees the database as it was when the iterator was opened, so cursors are discarded
    after each write. Only one thread uses a cursor at a time.

    The *step iterator* is in total key order and reads a block from every level for each seek. The *prefix
    iterator* consults the Bloom filters and reads only the tables that contain the object, but it cannot step to
    the next object.
    """

    __slots__ = (
        "_database",
        "_last_prefix",
        "_prefix_iterator",
        "_scan_length",
        "_step_iterator",
        "_step_key",
        "_step_options",
    )

    def __init__(self, database: rocksdict.Rdict) -> None:
        self._database = database
        self._prefix_iterator: rocksdict.RdictIter | None = None
        self._step_iterator: rocksdict.RdictIter | None = None
        self._step_key = MAX_KEY_SUFFIX  # The key that the step iterator is at, if it served the last lookup.
        self._last_prefix = 0  # The key prefix of the last lookup, as an integer.
        self._scan_length = 0  # Grows with each lookup in oid order, and shrinks faster with each other lookup.
        self._step_options = _STEP_OPTIONS

    def find_neighbors(self, key: bytes) -> Neighbors:
        """Implement `KeyValueStore.find_neighbors` within one object, for a key that includes the family byte.

        Raises EngineError if the database cannot be read.
        """
        prefix = key[:PREFIX_BYTES]
        before, self._last_prefix = self._last_prefix, int.from_bytes(prefix)
        if (
            0 < self._last_prefix - before <= MAX_ITERATOR_STEPS
            and (result := self._find_by_stepping(key, prefix)) is not None
        ):
            return result
        self._step_key = MAX_KEY_SUFFIX
        if self._scan_length > 0:
            self._scan_length = min(self._scan_length, 2 * MAX_CACHED_SCAN_OBJECTS) - MAX_ITERATOR_STEPS
        iterator = self._prefix_iterator
        if iterator is None:
            iterator = self._prefix_iterator = self._database.iter(PREFIX_OPTIONS)
        iterator.seek_for_prev(prefix + MAX_KEY_SUFFIX)
        if not iterator.valid():
            check_iterator(iterator)
            return None, None
        at = iterator.key()
        if at <= key:  # In the common case, the caller wants the latest revision.
            return (at[1:], iterator.value()), None
        found = None
        iterator.seek_for_prev(key)
        if iterator.valid():
            found = iterator.key()[1:], iterator.value()
            iterator.next()
        else:
            check_iterator(iterator)
            iterator.seek(key)
        if not iterator.valid():
            check_iterator(iterator)
            return found, None
        return found, iterator.key()[1:]

    def _find_by_stepping(self, key: bytes, prefix: bytes) -> Neighbors | None:
        """Find the neighbors by stepping forward, which is fast if objects are requested in oid order.

        Returns None if the object has too many revisions or the iterator cannot determine the result.
        """
        iterator, at = self._step_iterator, self._step_key
        self._scan_length += 1
        options = _SCAN_OPTIONS if self._scan_length > MAX_CACHED_SCAN_OBJECTS else _STEP_OPTIONS
        if iterator is None or options is not self._step_options:
            iterator = self._step_iterator = self._database.iter(options)
            self._step_options, at = options, MAX_KEY_SUFFIX
        found, steps = None, 0
        while at <= key or at is MAX_KEY_SUFFIX:
            if at is MAX_KEY_SUFFIX or (steps == MAX_ITERATOR_STEPS and at < prefix):
                iterator.seek(prefix)
                steps = 0
            elif steps == MAX_ITERATOR_STEPS:
                return None
            else:
                if at.startswith(prefix):
                    found = at[1:], iterator.value()
                iterator.next()
                steps += 1
            if not iterator.valid():
                return None
            at = iterator.key()
        self._step_key = at
        return found, at[1:] if at.startswith(prefix) else None


def check_iterator(iterator: rocksdict.RdictIter) -> None:
    """Raise EngineError if an iterator became invalid because of an error rather than the end of the data.

    Raises SkipLimitExceeded if the iterator has reached its limit of skipped keys.
    """
    try:
        iterator.status()
    except Exception as error:  # rocksdict raises plain Exception instances.
        if is_skip_limit(error):
            raise SkipLimitExceeded from None
        raise translate_error("read the database", error) from error
