"""Copies persistent objects out of a historical connection."""

import io
import pickle
import shutil
from collections.abc import Iterable
from typing import Any

from Acquisition import aq_base
from persistent import Persistent
from raftstorage.ops.plone.errors import CopyError, detect_copy_error
from raftstorage.ops.plone.reader import GraphReader, Record
from ZODB.blob import Blob
from ZODB.POSException import POSKeyError


class Copier:
    """Copies persistent objects and their blobs, and refuses to follow a reference to other content.

    The copies are new objects, so a pack that collects the originals cannot damage them.

    Args:
        uids: The UIDs of the content that may be copied.
        existing: Pairs of a historical object that is not copied, and the object that replaces it in the copies.

    Attributes:
        lost_files: For each blob without a file, the id of the item that it belongs to. Its copy is empty.
    """

    def __init__(self, uids: set[str], existing: Iterable[tuple[Any, Any]]) -> None:
        self.lost_files: list[str] = []
        self._uids = uids
        #: Each original and its counterpart, by the original's `id()`. Keeping the original keeps that id unique.
        self._pairs = {id(aq_base(old)): (aq_base(old), aq_base(new)) for old, new in existing}

    def copy(self, original: Any, owner: str) -> Any:
        """Return the copy of `original`, which belongs to the item with the id `owner`.

        Raises Unreadable or CopyError, after which the copier must not be used again.
        """
        reader, loader = GraphReader(self._uids, self._pairs), GhostLoader(self._pairs)
        data = reader.read(original, owner)
        if reader.direct_references:
            raise CopyError(f"{reader.direct_references[0]}, which would be duplicated")
        for key, record in reader.records.items():
            create = self._copy_blob if isinstance(record.original, Blob) else loader.create_ghost
            with detect_copy_error(record.original, record.owner):
                self._pairs[key] = record.original, create(record)
        with detect_copy_error(original, owner):
            loader.load_and_detach()
            return loader.deserialize(data)

    def _copy_blob(self, record: Record) -> Blob:
        copy = Blob()
        with copy.open("w") as target:
            try:
                with record.original.open() as source:
                    shutil.copyfileobj(source, target)
            except POSKeyError:
                self.lost_files.append(record.owner)
        return copy


class GhostLoader:
    """The copies' temporary data manager, which sets the state of each copy on first use, as ZODB does.

    A `__setstate__` or `__hash__` may read an object's parts or its owner, so no fixed order suits all classes.
    """

    def __init__(self, pairs: dict[int, tuple[Any, Any]]) -> None:
        self._pairs = pairs
        self._ghosts: dict[bytes, tuple[Any, Record]] = {}

    def create_ghost(self, record: Record) -> Any:
        kind: Any = type(record.original)
        ghost = kind.__new__(kind)
        ghost._p_oid, ghost._p_jar = len(self._ghosts).to_bytes(8), self
        Persistent._p_deactivate(ghost)  # a subclass may decline to become a ghost
        self._ghosts[ghost._p_oid] = ghost, record
        return ghost

    def load_and_detach(self) -> None:
        """Turn all ghosts into new objects that belong to no connection."""
        for ghost, _ in self._ghosts.values():
            ghost._p_activate()
            ghost._p_changed = False
            del ghost._p_jar, ghost._p_oid

    def deserialize(self, data: bytes) -> Any:
        unpickler: Any = pickle.Unpickler(io.BytesIO(data))  # noqa: S301 - pickled by this process
        unpickler.persistent_load = lambda key: self._pairs[key][1]
        return unpickler.load()

    def setstate(self, ghost: Any) -> None:
        _, record = self._ghosts[ghost._p_oid]
        with detect_copy_error(record.original, record.owner):
            ghost.__setstate__(self.deserialize(record.state))

    def register(self, copy: Any) -> None:
        """Ignore a change, because each copy is stored as a new object."""

    readCurrent = register  # noqa: N815 - a BTree calls this before it changes
