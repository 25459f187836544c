"""Exceptions of collections: violated constraints and invalid input."""

from raftstorage.client.zodb import POSException


class NotUnique(POSException.POSError, ValueError):
    """Another member of the collection already has the same value in a unique index."""


class StillReferred(POSException.POSError, ValueError):
    """An object cannot be removed, because members of a collection refer to it through a protecting index."""


class InvalidCursor(ValueError):
    """A page cursor was altered, or belongs to another collection or sort order."""


class InvalidFile(ValueError):
    """A CSV or JSON Lines file cannot be loaded. The message names the row and the cause. Nothing was changed."""
