"""`OidMap`, for the jobs that need a number for every object of a large database."""

from __future__ import annotations

from array import array
from bisect import bisect_left
from collections.abc import Iterator

#: Oids that differ only in this many low bits share a page. An insertion moves at most one page.
PAGE_BITS = 12
_LOW_BITS = (1 << PAGE_BITS) - 1


class OidMap:
    """Maps oids, as integers, to unsigned numbers of the array type `typecode`.

    An entry takes two bytes plus its number, where a dict takes about 100 bytes. A page takes another 300 bytes,
    so oids may have gaps, or come in runs at any distance.
    """

    def __init__(self, typecode: str = "Q") -> None:
        self._typecode = typecode
        self._pages: dict[int, tuple[array[int], array[int]]] = {}  # sorted low bits, and their numbers

    def __bool__(self) -> bool:
        return bool(self._pages)

    def __contains__(self, oid: int) -> bool:
        return self.get(oid) is not None

    def get(self, oid: int) -> int | None:
        if (page := self._pages.get(oid >> PAGE_BITS)) is None:
            return None
        keys, values = page
        at = bisect_left(keys, key := oid & _LOW_BITS)
        return values[at] if at < len(keys) and keys[at] == key else None

    def __setitem__(self, oid: int, value: int) -> None:
        if (page := self._pages.get(oid >> PAGE_BITS)) is None:
            page = self._pages[oid >> PAGE_BITS] = array("H"), array(self._typecode)
        keys, values = page
        at = bisect_left(keys, key := oid & _LOW_BITS)
        if at < len(keys) and keys[at] == key:
            values[at] = value
        else:
            values.insert(at, value)
            keys.insert(at, key)

    def pop(self, oid: int) -> int | None:
        """Remove an oid, and return its number, or None if it had none."""
        if (value := self.get(oid)) is not None:
            keys, values = self._pages[oid >> PAGE_BITS]
            at = bisect_left(keys, oid & _LOW_BITS)
            del keys[at], values[at]
            if not keys:
                del self._pages[oid >> PAGE_BITS]
        return value

    def entries(self) -> Iterator[tuple[int, int]]:
        """Yield the oids in ascending order, with their numbers."""
        for number, (keys, values) in sorted(self._pages.items()):
            for key, value in zip(keys, values, strict=True):
                yield number << PAGE_BITS | key, value
