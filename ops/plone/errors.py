"""The recovery's errors, and the distinction between unreadable data, a failed copy and a storage that fails."""

from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager

from raftstorage.client.errors import ClusterError
from raftstorage.proto.stores.interface import StoreError
from ZODB.POSException import StorageError, TransactionError

SYSTEM_ERRORS = (ClusterError, StoreError, StorageError, TransactionError, OSError, MemoryError)


class Refusal(Exception):
    """The item cannot be recovered as requested."""


class ParentDeleted(Refusal):
    """The folder that had the item no longer exists."""


class Unreadable(Exception):
    """Stored data is missing, or the installed code cannot load it."""


class CopyError(Exception):
    """Stored data loads, but cannot be copied. It is never left out, so the recovery is refused."""


def detect_unreadable() -> AbstractContextManager[None]:
    """Raise Unreadable if the block fails to load stored data. Unpickling can raise every kind of exception."""
    return _convert_errors(Unreadable, "")


def detect_copy_error(value: object, owner: str) -> AbstractContextManager[None]:
    """Raise CopyError if the block fails to copy `value`, which belongs to the item with the id `owner`."""
    return _convert_errors(CopyError, f"this script cannot copy an intact {type(value).__name__} of {owner}: ")


@contextmanager
def _convert_errors(kind: type[Exception], prefix: str) -> Iterator[None]:
    """Raise `kind` for any error but a failure of the storage or the machine, which proves nothing about data."""
    try:
        yield
    except (Unreadable, CopyError):
        raise
    except Exception as error:
        cause = error.__cause__ or error  # ZODB wraps errors in StateLoadError
        if any(isinstance(each, SYSTEM_ERRORS) for each in (error, cause)):
            raise
        raise kind(f"{prefix}{type(cause).__name__}: {cause}") from error
