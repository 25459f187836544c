"""Exceptions of the client's cluster layer, which does not depend on ZODB.

`raftstorage.client.storage.errors` defines subclasses that are also ZODB StorageErrors, so `except
ClientDisconnected` catches the errors of both layers.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from raftstorage.proto import storage_pb2 as pb
from transaction.interfaces import TransientError


class ClusterError(Exception):
    """Base class of all errors of the cluster layer."""


class ClientDisconnected(ClusterError, TransientError):  # type: ignore[misc]
    """No replica or no leader could be reached in time, or the storage is closed. Nothing was changed."""


class DeliveryFailed(ClusterError):
    """Every attempt to deliver an invalidation to the storage's database raised, so its caches may be stale."""


class ClusterRolledBack(ClientDisconnected):
    """The cluster was rolled back to an older state during the transaction. Nothing was changed.

    The transaction may have read data that no longer exists. This error is also raised, with a message that says
    so, if a pack has made it impossible to verify the transaction's snapshot.
    """


class CommitLostInFailover(ClusterRolledBack):
    """A commit was sent to the old primary site, and the promoted site does not have it.

    Nothing was changed on the promoted site.
    """


class StorageBusy(ClientDisconnected):
    """The cluster was overloaded, and rejected the call until its deadline. Nothing was changed.

    This is a TransientError: retry the transaction after a pause.
    """


class StorageFull(ClusterError):
    """The leader or a majority of nodes was low on disk space until the deadline. Nothing was changed.

    If no other node can take over, an application's write waits only about two seconds. Reads still work. Retry
    the transaction after freeing disk space.
    """


class QuotaExceeded(ClusterError):
    """The transaction would take its database past its quota. Nothing was committed.

    Reads still work. Delete content and pack the database, or ask the operator for a larger quota.
    """


class CommitOutcomeUnknown(ClusterError):
    """A commit was sent, but no response arrived in time. It may or may not have succeeded.

    Call `storage.commit_outcome(error)` to find out. It resends the transaction with the same id, which the
    cluster commits at most once, and returns the tid or raises the commit's error.

    Do not simply rerun the transaction, because it could be applied twice. For that reason this is not a
    TransientError, which publishers and transaction loops retry automatically. Nor is it a ClientDisconnected,
    which guarantees that nothing was changed.

    Attributes:
        transaction_id: The id with which the commit was sent. Empty if it changes several databases.
        body: The serialized transaction. Empty if it changes several databases.
        era: The client's rollback count when the transaction began. If the cluster has been rolled back since, the
            outcome stays unknown.
    """

    #: The participants of a joint commit, which can only be resent together. See cluster/calls/joint.py.
    _participants: Sequence[Any] = ()

    def __init__(self, message: str, transaction_id: bytes = b"", body: Any = b"", era: int | None = None) -> None:
        super().__init__(message)
        self.era = era
        self.transaction_id = transaction_id
        self.body = body


class ProtocolMismatch(ClusterError):
    """The client and a node have no protocol version in common."""


class AccessDenied(ClusterError):
    """Authentication or authorization failed. The message gives the cause.

    Either the nodes rejected this client's certificate or token, the client does not have the role that a call
    requires, or the client rejected the nodes' certificates.
    """


class CacheResumeFailed(ClusterError):
    """A cache file is newer than all reachable replicas, or belongs to another cluster."""


class WrongCluster(ClusterError):
    """A node holds a different database than the one that this client connected to before."""


class NoSuchDatabase(ClusterError):
    """The cluster has no database with the requested name: it was never created, or was renamed or dropped."""


class RequestRefused(ClusterError):
    """A node rejected a call with `failure`, and a retry would be rejected too."""

    def __init__(self, failure: pb.Failure) -> None:
        super().__init__(f"{pb.Reason.Name(failure.reason)}: {failure.message}")
        self.failure = failure

    @property
    def reason(self) -> int:
        return self.failure.reason


class LeaseExpired(ClusterError, TransientError):  # type: ignore[misc]
    """The lease expired between the two phases of a commit. The transaction was aborted; retry it.

    Only leaders of the oldest release cause this error. Current leaders accept the complete transaction again, or
    reject it with a ConflictError.
    """


class RecordTooLarge(ClusterError):
    """A record or a transaction exceeds the cluster's size limit. The message gives the size and the limit."""


class UploadExpired(ClusterError, TransientError):  # type: ignore[misc]
    """The cluster discarded a blob upload before its commit. Nothing was changed; retry the transaction."""


class DataCorrupt(ClusterError):
    """The requested data is corrupt, and no reachable replica has an intact copy.

    The object may well exist, so do not treat it as missing. Other objects remain readable. `raftstorage status`
    says how to repair the nodes.
    """


class BlobDamaged(DataCorrupt):
    """No reachable replica has an intact copy of a blob."""


class BlobDirectoryFull(ClusterError):
    """The client does not have enough disk space for a blob. The partial file was removed."""


class ThreadsReplaced(ClusterError):
    """A library has replaced Python's threads with an implementation that the client does not support.

    The message names the library.
    """


class EmbeddedError(ClusterError):
    """The in-process node could not be started, or has stopped. Opening a new storage may succeed."""


class DirectoryInUse(EmbeddedError):
    """Another process owns the directory of an `embedded:` storage."""
