"""Errors of the offloader, and of the other commands that work on a blob store."""

from __future__ import annotations

from raftstorage.client.errors import ClusterError


class OffloadError(ClusterError):
    """The cluster and the blob store cannot be used together. The message gives the reason and what to do."""


class Fenced(OffloadError):
    """Another offloader of the same cluster has begun a later epoch."""


class Halted(OffloadError):
    """The blob store has a HALT object, because two clusters have used it."""


class NodeCannotRead(ClusterError):
    """A node cannot read the blob store, or reads another store. A retry may succeed."""
