"""Loads objects from records without a database, for the checks that a storage makes itself."""

from __future__ import annotations

import re
import sys
from collections.abc import Callable
from importlib import import_module
from operator import attrgetter
from typing import Any

from persistent import PickleCache
from ZODB.broken import Broken
from ZODB.serialize import ObjectReader

#: Returns the class or function with a module and a name, or a subclass of Broken.
ClassFinder = Callable[[str, str], Any]

_BTREE_MODULE = re.compile(r"BTrees\.\w\wBTree")


def find_imported_class(module: str, name: str) -> Any:
    """A `ClassFinder` that imports nothing but the modules of BTrees."""
    try:
        return attrgetter(name)(import_module(module) if _BTREE_MODULE.fullmatch(module) else sys.modules[module])
    except (AttributeError, ImportError, KeyError):
        return type(name, (Broken,), {"__module__": module})


class RecordView:
    """A read-only stand-in for a connection. `load` returns an object's record, or raises POSKeyError."""

    def __init__(self, load: Callable[[bytes], bytes], find_class: ClassFinder) -> None:
        self._load = load
        self._cache = PickleCache(self)
        self._reader = ObjectReader(self, self._cache, lambda _, module, name: find_class(module, name))
        self._reader.loaders = ObjectReader.loaders | dict.fromkeys("mn", _skip_foreign_reference)

    def get(self, oid: bytes) -> Any:
        """Return an object, which loads its state when it is used."""
        obj = self._cache.get(oid)
        if obj is None:
            obj = self._reader.getGhost(self._load(oid))
            self._cache.new_ghost(oid, obj)
        return obj

    def read_state(self, record: bytes) -> Any:
        return self._reader.getState(record)

    def setstate(self, obj: Any) -> None:
        """Load a ghost. `persistent` calls this."""
        self._reader.setGhostState(obj, self._load(obj._p_oid))


def _skip_foreign_reference(*reference: Any) -> object:
    """Stand in for a reference to another database."""
    return object()
