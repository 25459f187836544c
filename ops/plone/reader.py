"""Loads and serializes the persistent objects that a historical value refers to.

An object is Unreadable only if ZODB cannot load it, or if one of its classes is not installed. Any other failure
is a fault of this package, and raises CopyError.
"""

import io
import pickle
from collections.abc import Container
from dataclasses import dataclass
from typing import Any

from Acquisition import aq_base
from OFS.interfaces import IApplication
from persistent import Persistent
from Products.CMFEditions.ZVCStorageTool import ZVCAwareWrapper
from raftstorage.ops.plone.content import is_content
from raftstorage.ops.plone.errors import Unreadable, detect_copy_error, detect_unreadable
from ZODB.blob import Blob
from ZODB.broken import Broken


@dataclass
class Record:
    """A historical object, and its place in the item."""

    original: Any
    #: The id of the content item that the object belongs to.
    owner: str
    #: Whether the object is in a saved version, where all content is a private clone.
    is_in_version: bool = False
    #: The pickled state, which refers to persistent objects by their `id()`. It stays empty for a blob.
    state: bytes = b""


class GraphReader:
    """Reads the objects that are reachable from one value. It stops at other content, and downloads no blob.

    Args:
        uids: The UIDs of the content to read.
        boundary: The `id()` of each further object to stop at.

    Attributes:
        records: The objects that were reached, by their `id()`. An object created in memory has no oid.
        direct_references: Descriptions of the references to other content.
    """

    def __init__(self, uids: set[str], boundary: Container[int]) -> None:
        self.records: dict[int, Record] = {}
        self.direct_references: list[str] = []
        self._uids, self._boundary = uids, boundary
        self._pending: list[Record] = []

    def read(self, value: object, owner: str) -> bytes:
        """Return the pickle of `value`, which belongs to the item with the id `owner`, and fill `records`."""
        with detect_copy_error(value, owner):
            data = self._serialize(aq_base(value), Record(value, owner))
        while self._pending:
            record = self._pending.pop()
            with detect_copy_error(record.original, record.owner):
                record.state = self._serialize(record.original.__getstate__(), record)
        return data

    def _serialize(self, value: object, source: Record) -> bytes:
        data = io.BytesIO()
        pickler: Any = pickle.Pickler(data)
        pickler.persistent_id = lambda each: self._get_reference(aq_base(each), source)
        pickler.dump(value)
        return data.getvalue()

    def _get_reference(self, old: Any, source: Record) -> int | None:
        """Return the key of a persistent object, or None for a value that is part of the record `source`."""
        kind: Any = old if issubclass(type(old), type) else type(old)
        if issubclass(kind, Broken):
            raise Unreadable(f"the class {kind.__module__}.{kind.__name__} is not installed")
        if not isinstance(old, Persistent):
            return None
        if id(old) not in self._boundary and id(old) not in self.records:
            self._add_record(old, source)
        return id(old)

    def _add_record(self, old: Any, source: Record) -> None:
        record = Record(old, source.owner, source.is_in_version or type(old) is ZVCAwareWrapper)
        if not isinstance(old, Blob):  # loading a blob needs its file, which may be lost
            with detect_unreadable():
                old._p_activate()
            if not source.is_in_version:
                if IApplication.providedBy(old) or (is_content(old) and old.UID() not in self._uids):
                    self.direct_references.append(f"{source.owner} refers directly to {old!r}")
                    return
                if is_content(old):
                    record.owner = old.getId()
            self._pending.append(record)
        self.records[id(old)] = record
