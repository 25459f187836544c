"""Which loaded record refers to an object, and whether fetching that record's other references has paid off.

References are found by matching byte patterns. A false match only causes a useless lookup. Nothing here is
thread-safe: `ReadAhead` holds its lock.
"""

from __future__ import annotations

from collections import OrderedDict
from itertools import count

#: Maximum number of references in the table. Each takes 100 to 200 bytes.
MAX_REFERENCES = 1 << 16
#: A referrer takes about as much memory as this number of references.
_REFERRER_OVERHEAD = 4
#: Maximum number of classes that have a credit.
MAX_CLASSES = 1000
#: A longer list of references gets an index instead of being searched.
_MAX_SEARCHED_REFERENCES = 256
#: A miss is in order if it is at most this many references after the previous miss.
_MAX_STRIDE = 2

#: Read-ahead spends one credit for each small record that it fetches, and earns credits when that record is used.
_INITIAL_CREDIT, _MAX_CREDIT = 256.0, 2048.0
#: The value of a saved round trip. Read-ahead continues while it saves one for this number of fetched records.
_ROUND_TRIP_CREDIT = 12.0
#: Every miss earns a little, so that read-ahead is tried again at a small cost per load.
_MISS_CREDIT = 0.25
_BYTES_PER_CREDIT = 4096


def class_prefix(data: bytes) -> bytes:
    """Return the prefix of a record that names its class."""
    return data[: max(0, data.find(b"\n", data.find(b"\n", 0, 256) + 1, 256))]


class Credit:
    """How many records read-ahead may fetch for the references of one class: its only measure of usefulness."""

    __slots__ = ("balance",)

    def __init__(self) -> None:
        self.balance = _INITIAL_CREDIT

    def charge(self, records: int, size: int) -> None:
        """Pay for fetching `records` with a total of `size` bytes."""
        self.balance = max(self.balance - records - size / _BYTES_PER_CREDIT, -_INITIAL_CREDIT)

    def record_use(self) -> None:
        """Record that the application has loaded a fetched record."""
        if self.balance < _MAX_CREDIT:
            self.balance += _ROUND_TRIP_CREDIT

    def record_miss(self, *, is_in_order: bool) -> None:
        """Record a cache miss. A miss in order counts as a use, because any batch would have avoided it."""
        if self.balance < _INITIAL_CREDIT:
            self.balance += _ROUND_TRIP_CREDIT if is_in_order else _MISS_CREDIT


class Referrer:
    """A record that the application has loaded, reduced to its class and its references.

    `scan_classes` is `_Scan.classes` of the scan that fetched the record, if any.
    """

    __slots__ = ("_positions", "_previous_miss", "oid", "prefix", "references", "scan_classes")

    def __init__(
        self, oid: bytes, prefix: bytes, references: list[bytes], scan_classes: set[bytes] | None
    ) -> None:
        self.oid = oid
        self.prefix = prefix
        self.references = list(dict.fromkeys(references))[: MAX_REFERENCES - _REFERRER_OVERHEAD]
        self.scan_classes = scan_classes
        self._positions: dict[bytes, int] = {}
        self._previous_miss = MAX_REFERENCES

    def locate_miss(self, oid: bytes) -> tuple[int, bool]:
        """Return the position of `oid` among the references, and whether it closely follows the previous miss."""
        if len(self.references) <= _MAX_SEARCHED_REFERENCES:
            position = self.references.index(oid)
        else:
            self._positions = self._positions or dict(zip(self.references, count()))
            position = self._positions[oid]
        stride, self._previous_miss = position - self._previous_miss, position
        return position, 0 < stride <= _MAX_STRIDE


class ReferrerTable:
    """Finds the latest loaded record that refers to an object. The least recently used records are evicted."""

    def __init__(self) -> None:
        self._by_reference: dict[bytes, Referrer] = {}
        self._by_oid: OrderedDict[bytes, Referrer] = OrderedDict()
        self._size = 0
        self._credits: dict[bytes, Credit] = {}

    def add(self, referrer: Referrer) -> None:
        """Add a record, which replaces any other revision of its object."""
        if (replaced := self._by_oid.pop(referrer.oid, None)) is not None:
            self._remove_references(replaced)
        self._size += len(referrer.references) + _REFERRER_OVERHEAD
        while self._size > MAX_REFERENCES and self._by_oid:
            self._remove_references(self._by_oid.popitem(last=False)[1])
        self._by_oid[referrer.oid] = referrer
        if len(referrer.references) == 1:  # such as a BTree bucket's link to the next one, which has no siblings
            self._by_reference.setdefault(referrer.references[0], referrer)
        else:
            self._by_reference.update(dict.fromkeys(referrer.references, referrer))

    def find(self, oid: bytes) -> Referrer | None:
        """Return the record that refers to `oid`, or None if none is known."""
        referrer = self._by_reference.get(oid)
        if referrer is not None and referrer.oid in self._by_oid:
            self._by_oid.move_to_end(referrer.oid)
        return referrer

    def credit_of(self, referrer: Referrer) -> Credit:
        """Return the credit of a record's class."""
        if referrer.prefix not in self._credits:
            if len(self._credits) >= MAX_CLASSES:
                del self._credits[next(iter(self._credits))]
            self._credits[referrer.prefix] = Credit()
        return self._credits[referrer.prefix]

    def _remove_references(self, referrer: Referrer) -> None:
        self._size -= len(referrer.references) + _REFERRER_OVERHEAD
        for oid in referrer.references:
            if self._by_reference.get(oid) is referrer:
                del self._by_reference[oid]
