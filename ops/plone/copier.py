"""Copies persistent objects out of a historical connection."""

import io
import pickle
import shutil
from collections import ChainMap
from collections.abc import Iterable
from typing import Any

from Acquisition import aq_base
from OFS.interfaces import IApplication
from persistent import Persistent
from Products.CMFEditions.ZVCStorageTool import ZVCAwareWrapper
from ZODB.blob import Blob
from ZODB.broken import Broken
from ZODB.POSException import POSKeyError

from .content import is_content
from .errors import DirectReference, Unreadable, detect_unreadable

#: Pairs of an original and its counterpart, by the original's `id()`. An object created in memory has no oid.
Counterparts = dict[int, tuple[Any, Any]]


def map_counterparts(pairs: Iterable[tuple[Any, Any]]) -> Counterparts:
    return {id(aq_base(old)): (aq_base(old), aq_base(new)) for old, new in pairs}


class Copier:
    """Copies persistent objects and their blobs, and refuses to follow a reference to other content.

    The copies are new objects, so a pack that collects the originals cannot damage them.

    Args:
        uids: The UIDs of the content that may be copied.
        existing: The historical objects that are not copied, and the objects that replace them in the copies.

    Attributes:
        lost_files: For each blob without a file, the id of the item that it belongs to. Its copy is empty.
    """

    def __init__(self, uids: set[str], existing: Counterparts) -> None:
        self.lost_files: list[str] = []
        self._uids = uids
        self._copies = ChainMap({}, existing)
        self._pending: list[tuple[Any, str, bool]] = []
        #: Whether the object being copied is in a saved version, where all content is a private clone.
        self._is_in_version = False

    def copy(self, original: Any, owner: str) -> Any:
        """Return the copy of `original`, which belongs to the item with the id `owner`.

        Raises Unreadable or DirectReference, after which the copier must not be used again.
        """
        self._is_in_version = False
        with detect_unreadable():
            copy = self._copy_value(aq_base(original), owner)
            while self._pending:
                old, owner, self._is_in_version = self._pending.pop()
                (self._copy_file if isinstance(old, Blob) else self._copy_state)(old, owner)
        return copy

    def _schedule(self, old: Any, owner: str) -> int | None:
        """Create an empty copy of a persistent object, unless it has one. Return its key, or None for a value."""
        old = aq_base(old)
        kind: Any = old if issubclass(type(old), type) else type(old)
        if issubclass(kind, Broken):
            raise Unreadable(f"the class {kind.__module__}.{kind.__name__} is not installed")
        if not isinstance(old, Persistent):
            return None
        if id(old) in self._copies:
            return id(old)
        if isinstance(old, Blob):  # the other tests would load the blob, whose file may be lost
            copy = Blob()
        elif self._is_in_version:
            copy = kind.__new__(kind)
        elif IApplication.providedBy(old) or (is_content(old) and old.UID() not in self._uids):
            raise DirectReference(f"{owner} refers directly to {old!r}, which would be duplicated")
        else:
            copy, owner = kind.__new__(kind), old.getId() if is_content(old) else owner
        self._copies[id(old)] = old, copy
        self._pending.append((old, owner, self._is_in_version or kind is ZVCAwareWrapper))
        return id(old)

    def _copy_state(self, old: Any, owner: str) -> None:
        old._p_activate()
        self._get_copy(id(old)).__setstate__(self._copy_value(old.__getstate__(), owner))

    def _copy_value(self, value: object, owner: str) -> Any:
        data = io.BytesIO()
        pickler: Any = pickle.Pickler(data)
        pickler.persistent_id = lambda each: self._schedule(each, owner)
        pickler.dump(value)
        unpickler: Any = pickle.Unpickler(io.BytesIO(data.getvalue()))  # noqa: S301 - pickled just above
        unpickler.persistent_load = self._get_copy
        return unpickler.load()

    def _get_copy(self, key: int) -> Any:
        return self._copies[key][1]

    def _copy_file(self, old: Blob, owner: str) -> None:
        with self._get_copy(id(old)).open("w") as target:
            try:
                with old.open() as source:
                    shutil.copyfileobj(source, target)
            except POSKeyError:
                self.lost_files.append(owner)


class TrialCopier(Copier):
    """Fails on the same data as a Copier, but downloads no blob."""

    def _copy_file(self, old: Blob, owner: str) -> None:
        pass
