"""Finds the objects that a migration step applies to by scanning all current records, reachable or not."""

from __future__ import annotations

import struct
import warnings
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from typing import Any

from raftstorage.client.objects.records.classes import ClassResolver
from raftstorage.client.objects.records.kinds import is_collection_record, resolve_class
from raftstorage.client.storage.features import StorageFeatures
from raftstorage.client.zodb import Broken, POSException
from raftstorage.proto.records import RecordClass, record_class
from raftstorage.proto.tids import AFTER_ALL_TIDS, Z64, next_tid


def iter_records(storage: Any, start: bytes) -> Iterator[tuple[bytes, bytes]]:
    """Yield (oid, record) for every current object in oid order, beginning at oid `start`."""
    features = StorageFeatures.detect(storage)
    own = storage.new_instance() if features.has_native_mvcc else storage
    try:
        if own is not storage:
            own.sync()
            own.poll_invalidations()
        yield from (_iter_with_iternext if features.has_record_iternext else _iter_from_transactions)(own, start)
    finally:
        if own is not storage:
            own.release()


def _iter_with_iternext(storage: Any, start: bytes) -> Iterator[tuple[bytes, bytes]]:
    next_oid: Any = None
    if start != Z64:
        next_oid = start
        warnings.filterwarnings("ignore", "There is no defined value for the .next.", module="relstorage")
    has_next = False  # whether the storage has announced another record
    while True:
        try:
            oid, _, data, next_oid = storage.record_iternext(next_oid)
        # FileStorage raises this for an object whose creation was undone
        except POSException.POSKeyError as error:
            next_oid, has_next = next_tid(error.args[0]), False
            continue
        except StopIteration:
            return
        except ValueError as error:
            # A plain ValueError marks the end, but a wrapper that cannot decode a record may raise one too.
            if has_next or type(error) is not ValueError:
                raise
            return
        yield oid, data
        if not (has_next := next_oid is not None):
            return


def _iter_from_transactions(storage: Any, start: bytes) -> Iterator[tuple[bytes, bytes]]:
    """Yield records from a storage without `record_iternext`. Suitable only for small storages, as in tests."""
    for oid in sorted({record.oid for transaction in storage.iterator() for record in transaction}):
        if oid >= start:
            with suppress(KeyError):  # the object was deleted
                yield oid, storage.loadBefore(oid, AFTER_ALL_TIDS)[0]


class ClassFilter:
    """A predicate that tests whether a record holds an instance of `cls` or of a subclass.

    `missing` collects the names of classes that could not be imported, for which the result is unknown.
    """

    def __init__(self, cls: type, classes: ClassResolver) -> None:
        self.missing: set[str] = set()
        self._cls = cls
        self._classes = classes
        self._results: dict[RecordClass | None, bool] = {}

    def __call__(self, record: bytes) -> bool:
        named = record_class(record)
        if named not in self._results:
            self._results[named] = self._matches_class(named)
        return self._results[named]

    def _matches_class(self, named: RecordClass | None) -> bool:
        found = resolve_class(named, self._classes)
        if found is None:  # the record is unreadable, so no program could load it
            return False
        if issubclass(found, Broken):
            self.missing.add(f"{found.__module__}.{found.__name__}")
        return issubclass(found, self._cls)


def make_name_filter(names: Iterable[str], classes: ClassResolver) -> Callable[[bytes], bool]:
    """Return a predicate that tests whether a record mentions any of these classes or modules.

    The name may be the record's own class, a class in its state, or the class of an object that it refers to. The
    predicate searches the raw bytes, so a similar string can cause a false positive.
    """
    whole_names: list[bytes] = []
    pairs = []
    for each in names:
        module, _, name = each.rpartition(".")
        whole_names += [b"c%s\n" % each.encode(), b"c%s\n%s\n" % (module.encode(), name.encode())]
        whole_names += _pickled_strings(each)
        pairs.append((_pickled_strings(module), _pickled_strings(name)))

    def has_name(record: bytes) -> bool:
        return (
            is_collection_record(record, classes)  # A collection stores its members' class name as a string.
            or any(each in record for each in whole_names)
            or any(all(any(text in record for text in part) for part in pair) for pair in pairs)
        )

    return has_name


def _pickled_strings(name: str) -> list[bytes]:
    """Return the possible pickle encodings of the string `name`.

    An object whose class was missing when it was stored names that class with strings.
    """
    raw = name.encode()
    return [
        b"X" + struct.pack("<I", len(raw)) + raw,
        *(code + bytes([len(raw) & 255]) + raw for code in (b"U", b"\x8c")),
    ]
