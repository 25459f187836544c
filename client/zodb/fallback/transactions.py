"""Fallbacks for ZODB's transaction metadata, record and conflict resolution classes."""

from __future__ import annotations

import pickle
from typing import Any

from raftstorage.client.zodb.fallback.exceptions import ConflictError


class TransactionMetaData:
    """A transaction's user, description and extension.

    Only one of `extension` and `extension_bytes` is set at first. The other is computed on first access.
    """

    #: The tid before which the transaction reads. Set only by this package's connections.
    reads_before: bytes
    maintains_indexes: bool

    def __init__(
        self,
        user: str | bytes = b"",
        description: str | bytes = b"",
        extension: dict[str, Any] | bytes | None = None,
    ) -> None:
        self.user = user.encode() if isinstance(user, str) else user
        self.description = description.encode() if isinstance(description, str) else description
        if isinstance(extension, bytes):
            self.extension_bytes = extension
        else:
            self.extension = {} if extension is None else extension

    def __getattr__(self, name: str) -> Any:
        if name == "extension" and "extension_bytes" in vars(self):
            found: Any = pickle.loads(self.extension_bytes) if self.extension_bytes else {}  # noqa: S301
        elif name == "extension_bytes":
            found = pickle.dumps(self.extension, 3) if self.extension else b""
        else:
            raise AttributeError(f"{type(self).__name__!r} object has no attribute {name!r}", name=name, obj=self)
        setattr(self, name, found)
        return found


class TransactionRecord(TransactionMetaData):
    """A committed transaction, as yielded by a storage's `iterator`."""

    def __init__(
        self, tid: bytes, status: str, user: bytes, description: bytes, extension: dict[str, Any] | bytes
    ) -> None:
        super().__init__(user, description, extension)
        self.tid = tid
        self.status = status


class DataRecord:
    """A record in a committed transaction. `data_txn` is the earlier transaction whose data it reuses, or None."""

    version = ""

    def __init__(self, oid: bytes, tid: bytes, data: bytes | None, data_txn: bytes | None) -> None:
        self.oid = oid
        self.tid = tid
        self.data = data
        self.data_txn = data_txn


class ConflictResolvingStorage:
    """A base class that resolves no conflicts itself.

    Without ZODB, a storage is used only through `raftstorage.client.open`, whose wrapper resolves conflicts.
    """

    _crs_untransform_record_data = staticmethod(lambda data: data)

    def registerDB(self, wrapper: Any) -> None:  # noqa: N802
        """Do nothing: without ZODB, no wrapper transforms the storage's records."""

    def tryToResolveConflict(  # noqa: N802
        self,
        oid: bytes,
        committedSerial: bytes,  # noqa: N803 - ZODB's names
        oldSerial: bytes,  # noqa: N803
        newpickle: bytes,
        committedData: bytes = b"",  # noqa: N803
    ) -> bytes:
        raise ConflictError(oid=oid, serials=(committedSerial, oldSerial), data=newpickle)
