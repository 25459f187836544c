"""Scans of a key range in RocksDB that do not cross the deleted keys outside that range.

The arguments include the family byte, and the resulting keys do not. See `KeySpace.scan` for `max_skipped`.
"""

from __future__ import annotations

from collections.abc import Iterator

import rocksdict
from raftstorage.node.engine.store.kv import Item, SkipLimitExceeded
from raftstorage.node.engine.store.rocksdb_cursor import (
    MAX_SKIPPED_TOMBSTONES,
    check_iterator,
    total_order_options,
)


def scan_forward(database: rocksdict.Rdict, start: bytes, end: bytes, max_skipped: int) -> Iterator[Item]:
    """Yield the items with `start` <= key < `end`."""
    options = total_order_options(max_skipped)
    # rocksdict passes RocksDB a pointer into `end` without owning it, so the iterator must not outlive `end`.
    options.set_iterate_upper_bound(end)
    iterator = database.iter(options)
    iterator.seek(start)
    while iterator.valid():
        yield iterator.key()[1:], iterator.value()
        iterator.next()
    check_iterator(iterator)


def scan_backward(database: rocksdict.Rdict, start: bytes, last: bytes, max_skipped: int) -> Iterator[Item]:
    """Yield the items with `start` >= key >= `last`.

    In rocksdict 0.3.29, `set_iterate_lower_bound` sets the upper bound. The iterator therefore gives up at a run
    of deleted keys, and a forward scan shows whether any item remains in the range.
    """
    limit = -(-max_skipped // 2)  # for each direction
    end = start + b"\0"  # The keys from `end` on are done.
    while True:
        iterator = database.iter(total_order_options(limit or MAX_SKIPPED_TOMBSTONES))
        iterator.seek_for_prev(start)
        while iterator.valid() and (key := iterator.key()) >= last:
            if key < end:
                yield key[1:], iterator.value()
                start = end = key
            iterator.prev()
        try:
            check_iterator(iterator)
        except SkipLimitExceeded:
            if next(scan_forward(database, last, end, limit), None) is None:
                return
            if max_skipped:
                raise
        else:
            return
        # An item remains, so an iterator without a limit stops within the range.
        iterator = database.iter(total_order_options())
        iterator.seek_for_prev(start)
        if iterator.valid() and iterator.key() == end:
            iterator.prev()
        check_iterator(iterator)
        start = end = iterator.key()
        yield start[1:], iterator.value()
