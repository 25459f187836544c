"""The native object database: `open`, `Database`, `Connection` and their asyncio forms.

Persistent objects are loaded when they are first used, and stored when their transaction commits. Records use
ZODB's format and work with any ZODB storage, but ZODB itself need not be installed.
"""

from raftstorage.client.storage.guards import ChangeInterrupted

from ..zodb import POSException, blob
from .aio import AsyncConnection, AsyncDatabase, open_async
from .change_feed import Change, ChangeFeed, ChangesLost
from .connection import Connection
from .database import Database
from .error_context import CannotBeStored
from .history.entries import Committed
from .history.revert_plan import RevertRefused
from .indexes.audit import IndexMismatch
from .load_guard import NotLoaded
from .opening import open  # noqa: A004
from .strict import UntrackedChange

Blob = blob.Blob
ConflictError = POSException.ConflictError
ConnectionStateError = POSException.ConnectionStateError
POSKeyError = POSException.POSKeyError
ReadConflictError = POSException.ReadConflictError
StateLoadError = POSException.StateLoadError
UndoError = POSException.UndoError

# Former names, kept for compatibility.
Feed = ChangeFeed
NotNoticed = UntrackedChange

__all__ = [
    "AsyncConnection",
    "AsyncDatabase",
    "Blob",
    "CannotBeStored",
    "Change",
    "ChangeFeed",
    "ChangeInterrupted",
    "ChangesLost",
    "Committed",
    "ConflictError",
    "Connection",
    "ConnectionStateError",
    "Database",
    "Feed",
    "IndexMismatch",
    "NotLoaded",
    "NotNoticed",
    "POSKeyError",
    "ReadConflictError",
    "RevertRefused",
    "StateLoadError",
    "UndoError",
    "UntrackedChange",
    "open",
    "open_async",
]
