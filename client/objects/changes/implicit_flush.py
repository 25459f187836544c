"""Makes a flush that the application has not asked for, such as a large transaction's query, lose no change.

Until a changed object is stored, the application may change its plain lists and its `__dict__` without marking it
again. An implicit flush therefore leaves such an object *unfinished*: it is stored again if it is still loaded, or
was loaded again, at the next flush. It is unloaded only if nothing else refers to its plain values. A later write
to the `__dict__` of the unloaded object cannot be stored, and raises an error.
"""

from __future__ import annotations

import gc
import sys
from contextlib import suppress
from datetime import date, time, timedelta, tzinfo
from decimal import Decimal
from enum import Enum
from itertools import islice
from typing import Any
from uuid import UUID

from persistent import Persistent, PickleCache
from persistent.list import PersistentList
from persistent.mapping import PersistentMapping
from raftstorage.client.objects.records.btrees import find_inline_leaf
from raftstorage.client.objects.records.kinds import is_index_node

#: A flush of up to this number of unfinished objects unloads none of them.
MAX_KEPT_OBJECTS = 100
#: This number of the latest changed objects stay marked as changed, because a loop may yet write to their
#: `__dict__`, which neither loads nor marks an object.
MAX_LATEST_OBJECTS = 10
_SCALAR_TYPES = frozenset({str, bytes, int, float, bool, type(None), type, Decimal, UUID, PickleCache})
#: Like scalars, values of these types cannot change, or they report their own changes.
_TRACKED_TYPES = (Persistent, type, date, time, timedelta, tzinfo, Enum)


class UnfinishedObjects:
    """The unfinished objects of a connection's current transaction."""

    def __init__(self, connection: Any) -> None:
        self.oids: set[bytes] = set()
        #: The `oids` that may be loaded without being marked as changed, with what `record_load` has kept of each.
        self.loaded: dict[bytes, tuple[bytes, Any] | None] = {}
        self.allowance = 0  # the number of changes that do not count towards the next flush
        self.tracks_dicts = True  # false while objects change without the application, as in a deletion
        self._connection = connection
        self._stored_again = 0
        self._unloaded: list[bytes] = []
        self._ghosts: dict[bytes, Any] = {}  # the unfinished objects that were unloaded
        self._refusal = ""
        self._kept: set[bytes] = set()  # unchanged objects with plain values, which may yet be marked as changed

    def record_store(self, obj: Any) -> None:
        has_dict = self.tracks_dicts and hasattr(obj, "__dict__") and not is_index_node(obj)
        if has_dict or obj._p_oid in self.oids or _find_plain_values(obj):
            self._stored_again += obj._p_oid in self.oids
            self.oids.add(obj._p_oid)
            self.loaded[obj._p_oid] = None

    def record_load(self, obj: Any, record: bytes) -> None:
        """Keep a reloaded object's plain values. A load cannot mark the object, so any code may unload it."""
        if (kept := self.loaded.get(obj._p_oid)) and kept[0] == record:
            obj.__setstate__(kept[1])
        else:
            self.loaded[obj._p_oid] = (record, obj.__getstate__()) if _find_plain_values(obj) else None

    def mark_changed(self) -> None:
        """Mark the unfinished objects that are loaded, or whose plain values were kept, as changed."""
        for oid, kept in list(self.loaded.items()):
            if (obj := self._connection.cache.get(oid)) is not None and (kept or obj._p_changed is False):
                obj._p_changed = True
            self.loaded.pop(oid, None)

    def finish(self) -> None:
        """Forget the unfinished objects, at a commit or at the application's savepoint."""
        for oid, obj in self._ghosts.items():
            if oid in self.oids and obj._p_changed is None:
                self.check_ghost(obj)
        if self._refusal:  # the application has caught the error, and the failed load has discarded the write
            raise ValueError(self._refusal)
        self.oids, self._ghosts = set(), {}

    def check_ghost(self, obj: Any) -> None:
        """Raise ValueError if the application has written to the `__dict__` of an unloaded object."""
        if obj._p_oid in self._ghosts and (written := getattr(obj, "__dict__", None)):
            self._refusal = (
                f"cannot store the write of {min(written)!r} to the __dict__ of a {type(obj).__name__}: a query "
                "has unloaded the object. Use setattr(), or call _p_activate() before the write"
            )
            raise ValueError(self._refusal)

    def find_latest(self) -> list[Any]:
        """Return the objects that the application has changed or added last, before a flush."""
        new, latest = self._connection.new_objects, reversed(self._connection.registered)
        changed = (obj for obj in latest if (obj._p_changed or obj._p_oid in new) and not is_index_node(obj))
        return list(islice(changed, MAX_LATEST_OBJECTS))[::-1]

    def shrink_cache(self, latest: list[Any]) -> None:
        """Unload what cannot lose a change, after a flush. The other unfinished objects are marked as changed."""
        for obj in latest:
            if obj._p_changed is False:
                obj._p_changed = True
        cache = self._connection.cache
        oids = list(self.loaded) if _is_full(cache) and len(self.loaded) > MAX_KEPT_OBJECTS else []
        self._unloaded += oids[: cache.cache_size - len(self._unloaded)]
        for obj in map(cache.get, oids):
            if obj is not None and not _has_shared_value(obj):
                obj._p_deactivate()
                self._ghosts[obj._p_oid] = obj
        self.mark_changed()
        self.allowance = 2 * len(self._connection.registered) + min(2 * self._stored_again, cache.cache_size)
        self._stored_again = 0
        for oid, obj in cache.lru_items():
            if not _is_full(cache):
                break
            if oid in self._kept or _find_plain_values(obj):
                self._kept.add(oid)
            else:
                obj._p_deactivate()

    def reload(self) -> None:
        """Load as many unloaded objects as the cache holds, so that new ones keep their state after an abort."""
        while self._unloaded:
            with suppress(Exception):
                self._connection.get_loaded(self._unloaded.pop())


def _is_full(cache: Any) -> Any:
    return (
        cache.cache_non_ghost_count > cache.cache_size or 0 < cache.cache_size_bytes < cache.total_estimated_size
    )


def _find_plain_values(obj: Any) -> list[Any]:
    """Return the values in a loaded object that can change without marking the object as changed."""
    attributes = getattr(obj, "__dict__", None)
    items = obj.data if attributes and isinstance(obj, (PersistentList, PersistentMapping)) else None
    return [] if is_index_node(obj) else _list_plain((obj, find_inline_leaf(obj), attributes, items), obj._p_jar)


def _list_plain(parts: tuple[Any, ...], jar: object = None) -> list[Any]:
    """Return the plain values that `parts` refer to directly, counting tuples only if they contain any."""
    found, ignored = {}, {*map(id, parts), id(jar)}
    for value in gc.get_referents(*parts):
        if (cls := type(value)) in _SCALAR_TYPES or (key := id(value)) in ignored:
            continue
        if _list_plain((value,)) if issubclass(cls, (tuple, frozenset)) else not issubclass(cls, _TRACKED_TYPES):
            found[key] = value
    return [*found.values()]


def _has_shared_value(obj: Any) -> bool:
    """Return whether anything but its container refers to one of an object's plain values, at any depth."""
    probe: list[Any] = [[]]  # its item is examined first, and has the reference count of an unshared value
    values, unshared_count = [*_list_plain((obj, find_inline_leaf(obj)), obj._p_jar), *probe], 0
    while values:
        count = sys.getrefcount(value := values.pop())
        if count > (unshared_count := unshared_count or count):
            return True
        values += _list_plain((value,))
    return False
