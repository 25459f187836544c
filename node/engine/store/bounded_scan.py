"""Scans that cross deleted keys in bounded steps.

Until a compaction, RocksDB keeps each deleted item and its tombstone. An iterator reads them all on its way to the
next live key, in one call that holds the GIL. A scan on the event loop must therefore either have a key range that
excludes mass deletions, or be a `BoundedScan`.

RocksDB can give up after a number of skipped keys, but rocksdict does not report how far it got. A long run of
deleted keys is therefore crossed with *probes*: each scans a key range, and proves it empty or gives up.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import suppress

from raftstorage.node.engine.store.kv import Item, KeySpace, SkipLimitExceeded

#: Limits on the keys that RocksDB skips between two items, and in one probe. A deleted item counts twice.
MAX_SKIPPED_PER_ITEM, MAX_SKIPPED_PER_PROBE = 32, 256
#: A scan pauses once it has made this many probes, and makes at most this many more for one run of deleted keys.
MAX_PROBES = 16
#: The length of the keys that bound a probe. It must distinguish the keys that are deleted in large numbers.
_KEY_BYTES = {"records": 16, "transactions": 8}
_DEFAULT_KEY_BYTES = 32


class ScanPaused(Exception):
    """A read has crossed only deleted keys so far. Let other work run, and then repeat it from `position`."""

    def __init__(self, position: bytes) -> None:
        super().__init__(position)
        self.position = position


class BoundedScan:
    """The scans of one step in one family, which share a budget for crossing deleted keys.

    Attributes:
        paused_at: After an iteration has ended: b"" if it was complete, or else the `start` for the next step.
            That key need not exist.
    """

    def __init__(self, store: KeySpace, family: str) -> None:
        self._store = store
        self._family = family
        self._key_bytes = _KEY_BYTES.get(family, _DEFAULT_KEY_BYTES)
        self._probes = 0
        self.paused_at = b""

    def forward(self, start: bytes, end: bytes | None = None) -> Iterator[Item]:
        """Yield the items of `KeySpace.scan` until the scan pauses."""
        return self._iterate(self._store.scan, start, end, +1)

    def backward(self, start: bytes) -> Iterator[Item]:
        """Yield the items of `KeySpace.scan_back` until the scan pauses. The keys must have a fixed length."""
        return self._iterate(self._store.scan_back, start, None, -1)

    def _iterate(
        self, scan: Callable[..., Iterator[Item]], start: bytes, end: bytes | None, direction: int
    ) -> Iterator[Item]:
        item: Item | None = None
        while True:
            try:
                for item in scan(self._family, start, end, MAX_SKIPPED_PER_ITEM):
                    yield item
            except SkipLimitExceeded:
                pass
            else:
                return
            after = start if item is None else self._next_key(item[0], direction)
            if after is None or (item := self._cross(scan, after, end, direction)) is None:
                return
            if self._probes >= MAX_PROBES and item[0] != start:
                self.paused_at = item[0]
                return
            yield item
            if (after := self._next_key(item[0], direction)) is None:
                return
            start = after

    def _cross(
        self, scan: Callable[..., Iterator[Item]], start: bytes, end: bytes | None, direction: int
    ) -> Item | None:
        """Return the first item from `start`, or None if there is no such item or the scan has paused."""
        self._probes += 1
        with suppress(SkipLimitExceeded):
            return next(scan(self._family, start, end, MAX_SKIPPED_PER_PROBE), None)
        # A probe covers 2 ** exponent keys. Bisect the exponent, and then adjust it to the density of the run.
        exponent, adjustment = 4 * self._key_bytes, 2 * self._key_bytes
        for _ in range(MAX_PROBES):
            self._probes += 1
            bound = self._shift_key(start, direction << exponent)
            if bound is None or (end is not None and bound > end):
                bound = end
            try:
                # The narrowest probe has no limit, so that every step makes progress.
                item = next(scan(self._family, start, bound, MAX_SKIPPED_PER_PROBE if exponent else 0), None)
            except SkipLimitExceeded:
                exponent = max(0, exponent - adjustment)
            else:
                if item is not None or bound is None or bound == end:
                    return item
                start, exponent = bound, exponent + adjustment
            adjustment = max(1, adjustment // 2)
        self.paused_at = start
        return None

    def _next_key(self, key: bytes, direction: int) -> bytes | None:
        return key + b"\0" if direction > 0 else self._shift_key(key, -1)

    def _shift_key(self, key: bytes, distance: int) -> bytes | None:
        """Return the key at `distance` from `key`, or None if it would lie outside the family."""
        size = self._key_bytes
        number = int.from_bytes(key[:size].ljust(size, b"\0")) + distance
        return number.to_bytes(size) if 0 <= number < 1 << 8 * size else None
