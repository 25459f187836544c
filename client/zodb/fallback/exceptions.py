"""Fallbacks for `ZODB.POSException`, with the same class names."""

from __future__ import annotations

from typing import Any

from persistent.TimeStamp import TimeStamp
from raftstorage.proto.records import record_class
from transaction.interfaces import TransientError


def _format_oid(oid: bytes) -> str:
    return f"0x{oid.hex().lstrip('0') or '0':0>2}" if isinstance(oid, bytes) else repr(oid)


class POSError(Exception):
    """Base class of all database errors."""


class POSKeyError(POSError, KeyError):
    """The object does not exist."""

    def __str__(self) -> str:
        return _format_oid(self.args[0]) if self.args else "no such object"


class ConflictError(POSError, TransientError):  # type: ignore[misc]
    """Another transaction changed the same object. Retry the transaction.

    `oid` and `class_name` identify the object. `serials` holds the committed serial and the serial that this
    transaction read.
    """

    text = "database conflict error"

    def __init__(
        self,
        message: str | None = None,
        object: Any = None,  # noqa: A002
        oid: bytes | None = None,
        serials: tuple[bytes, bytes] | None = None,
        data: bytes | None = None,
    ) -> None:
        self.message = message or self.text
        self.oid = oid if object is None else object._p_oid
        self.class_name = None if object is None else f"{type(object).__module__}.{type(object).__name__}"
        if data is not None and (named := record_class(data)):
            self.class_name = named.dotted_name
        self.serials = serials

    def __str__(self) -> str:
        more = []
        if self.oid:
            more.append(f"oid {_format_oid(self.oid)}")
        if self.class_name:
            more.append(f"class {self.class_name}")
        if self.serials:
            committed, read = (f"0x{tid.hex()} {TimeStamp(tid)}" for tid in self.serials)
            more += [f"serial this txn started with {read}", f"serial currently committed {committed}"]
        return f"{self.message} ({', '.join(more)})" if more else self.message


class ReadConflictError(ConflictError):
    """An object that this transaction read was changed by another transaction or removed by a pack."""

    text = "database read conflict error"


class UndoError(POSError):
    """A transaction cannot be undone."""

    def __init__(self, reason: str, oid: bytes | None = None) -> None:
        super().__init__(reason, oid)
        self._reason, self._oid = reason, oid

    def __str__(self) -> str:
        return f"Undo error {'' if self._oid is None else _format_oid(self._oid)}: {self._reason}"


class MultipleUndoErrors(UndoError):
    """A transaction cannot be undone because of errors for several objects."""

    def __init__(self, failures: list[tuple[bytes, Exception]]) -> None:
        oid, first = failures[0]
        super().__init__(str(first), oid)
        self._errs = failures

    def __str__(self) -> str:
        return "\n".join(f"Undo error {_format_oid(oid)}: {error}" for oid, error in self._errs)


class StorageError(POSError):
    """Base class of storage errors."""


class StorageTransactionError(StorageError):
    """A storage method was called in the wrong order, or for a transaction that has not begun."""


class StorageSystemError(StorageError):
    """The storage had an internal failure."""


class ReadOnlyError(StorageError):
    """A write was attempted on a read-only storage."""


class TransactionTooLargeError(StorageTransactionError):
    """The transaction exceeds the storage's size limit."""


class ExportError(POSError):
    """An export file is invalid or truncated."""


class Unsupported(POSError):
    """The storage does not support this feature."""


class ReadOnlyHistoryError(POSError):
    """A write was attempted on a historical snapshot."""


class InvalidObjectReference(POSError):
    """An object refers to an object that belongs to another connection."""


class ConnectionStateError(POSError):
    """The connection is closed or has uncommitted changes."""


class StateLoadError(POSError):
    """An object's state could not be loaded. `__cause__` holds the reason."""


class LockError(Exception):
    """Another process has locked the file."""
