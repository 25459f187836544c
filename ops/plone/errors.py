"""The recovery's errors, and the distinction between unreadable data and a storage that fails."""

from collections.abc import Iterator
from contextlib import contextmanager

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


class DirectReference(Exception):
    """Stored data refers to content outside the item, which a copy would duplicate."""


@contextmanager
def detect_unreadable() -> Iterator[None]:
    """Raise Unreadable for any error that the data causes. Unpickling can raise every kind of exception.

    Failures of the storage or the machine pass unchanged, because they prove nothing about the data.
    """
    try:
        yield
    except (Unreadable, DirectReference):
        raise
    except Exception as error:
        cause = error.__cause__ or error  # ZODB wraps errors in StateLoadError
        if any(isinstance(each, SYSTEM_ERRORS) for each in (error, cause)):
            raise
        raise Unreadable(f"{type(cause).__name__}: {cause}") from error
