"""ZODB's conflict resolution, with `bucket_merge` for the mappings of BTrees."""

from __future__ import annotations

import logging
from collections.abc import Callable
from io import BytesIO
from typing import Any

from raftstorage.client.zodb.merging.bucket_merge import (
    MergeRefused,
    find_resolver,
    mapping_kind,
    merges_with_itself,
)
from raftstorage.client.zodb.merging.value_comparison import ReferenceFormat
from raftstorage.client.zodb.records.pickles import PROTOCOL
from ZODB import ConflictResolution as zodb  # noqa: N813
from ZODB.POSException import ConflictError

REFERENCES = ReferenceFormat(zodb.PersistentReference, zodb.persistent_id)

log = logging.getLogger(__name__)


class ConflictResolvingStorage(zodb.ConflictResolvingStorage):  # type: ignore[misc]
    """A base class that leaves all other classes to ZODB, which has no hook for replacing a class's merge."""

    _crs_transform_record_data: Callable[[bytes], bytes]

    def tryToResolveConflict(  # noqa: N802
        self,
        oid: bytes,
        committedSerial: bytes,  # noqa: N803 - ZODB's names
        oldSerial: bytes,  # noqa: N803
        newpickle: bytes,
        committedData: bytes = b"",  # noqa: N803
    ) -> bytes:
        data = self._crs_untransform_record_data(newpickle)
        try:
            references = zodb.PersistentReferenceFactory()
            unpickler = zodb.PersistentUnpickler(zodb.find_global, references.persistent_load, BytesIO(data))
            meta = unpickler.load()
            if (mapping := _create_mapping(meta)) is not None:
                ours, base = unpickler.load(), self.loadSerial(oid, oldSerial)
                if base == committedData == newpickle and merges_with_itself(type(mapping), ours):
                    return newpickle
                resolve: Any = find_resolver(mapping, REFERENCES)
                old = zodb.state(self, oid, oldSerial, references, base)
                theirs = zodb.state(self, oid, committedSerial, references, committedData)
                return self._crs_transform_record_data(_dump_record(meta, resolve(old, theirs, ours)))
        except (ConflictError, MergeRefused, zodb.BadClassName) as error:
            log.debug("object %s: conflict could not be resolved: %s", oid.hex(), error)
        except Exception:  # as in ZODB, report a ConflictError, the only error that the application can retry
            log.exception("object %s: conflict resolution raised an exception", oid.hex())
        else:
            return bytes(super().tryToResolveConflict(oid, committedSerial, oldSerial, newpickle, committedData))
        raise ConflictError(oid=oid, serials=(committedSerial, oldSerial), data=data)


def _create_mapping(meta: Any) -> object | None:
    """Return an empty instance of the class in a record's first pickle, if `bucket_merge` merges that class."""
    cls, arguments = meta if isinstance(meta, tuple) else (meta, None)
    if isinstance(cls, tuple):
        cls = zodb.find_global(*cls)
    return cls.__new__(cls, *(arguments or ())) if isinstance(cls, type) and mapping_kind(cls) else None


def _dump_record(meta: Any, state: Any) -> bytes:
    file = BytesIO()
    pickler = zodb.PersistentPickler(zodb.persistent_id, file, PROTOCOL)
    pickler.dump(meta)
    pickler.dump(state)
    return file.getvalue()
