"""ZODB-compatible subclasses of the errors in `raftstorage.client.errors`, and the conversion to them."""

from __future__ import annotations

from collections.abc import Collection

from raftstorage.client import errors as cluster
from raftstorage.client.zodb import LockError, POSException
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.records import record_class
from raftstorage.proto.tids import Z64
from raftstorage.proto.util.text import sanitize_text


class ClientDisconnected(cluster.ClientDisconnected, POSException.StorageError):
    __doc__ = cluster.ClientDisconnected.__doc__


class DeliveryFailed(cluster.DeliveryFailed, POSException.StorageError):
    __doc__ = cluster.DeliveryFailed.__doc__


class OpenedBeforeFork(POSException.StorageError, RuntimeError):
    """The storage was opened before os.fork(), and only the parent process can use it."""


class StorageBusy(cluster.StorageBusy, ClientDisconnected):
    __doc__ = cluster.StorageBusy.__doc__


class StorageFull(cluster.StorageFull, POSException.StorageSystemError):
    __doc__ = cluster.StorageFull.__doc__


class QuotaExceeded(cluster.QuotaExceeded, POSException.StorageError):
    __doc__ = cluster.QuotaExceeded.__doc__


class CommitOutcomeUnknown(cluster.CommitOutcomeUnknown, POSException.StorageError):
    __doc__ = cluster.CommitOutcomeUnknown.__doc__


class ProtocolMismatch(cluster.ProtocolMismatch, POSException.StorageError):
    __doc__ = cluster.ProtocolMismatch.__doc__


class AccessDenied(cluster.AccessDenied, POSException.StorageError):
    __doc__ = cluster.AccessDenied.__doc__


class WrongCluster(cluster.WrongCluster, POSException.StorageError):
    __doc__ = cluster.WrongCluster.__doc__


class NoSuchDatabase(cluster.NoSuchDatabase, POSException.StorageError):
    __doc__ = cluster.NoSuchDatabase.__doc__


class LeaseExpired(cluster.LeaseExpired, POSException.StorageTransactionError):
    __doc__ = cluster.LeaseExpired.__doc__


class RecordTooLarge(cluster.RecordTooLarge, POSException.TransactionTooLargeError):
    __doc__ = cluster.RecordTooLarge.__doc__


class UploadExpired(cluster.UploadExpired, POSException.StorageTransactionError):
    __doc__ = cluster.UploadExpired.__doc__


class DataCorrupt(cluster.DataCorrupt, POSException.StorageSystemError):
    __doc__ = cluster.DataCorrupt.__doc__


class BlobDamaged(cluster.BlobDamaged, DataCorrupt):
    __doc__ = cluster.BlobDamaged.__doc__


class BlobDirectoryFull(cluster.BlobDirectoryFull, POSException.StorageSystemError):
    __doc__ = cluster.BlobDirectoryFull.__doc__


class ThreadsReplaced(cluster.ThreadsReplaced, POSException.Unsupported):
    __doc__ = cluster.ThreadsReplaced.__doc__


class EmbeddedError(cluster.EmbeddedError, POSException.StorageSystemError):
    __doc__ = cluster.EmbeddedError.__doc__


class DirectoryInUse(cluster.DirectoryInUse, EmbeddedError, LockError):  # type: ignore[misc]
    """Another process is using the directory of an `embedded:` storage.

    This is a LockError, as with FileStorage.
    """


class PackedAway(POSException.ReadConflictError, POSException.POSKeyError):
    """A pack has removed the requested revision, and the object has no current revision.

    This is a POSKeyError, as with other storages. It is also a TransientError, because a transaction that read an
    old snapshot during a pack succeeds when it is retried.
    """


class InvalidRequest(POSException.StorageError, ValueError):
    """An argument is invalid, such as an oid that is not 8 bytes long. Nothing was changed."""


def conflict_error(failure: pb.Failure, data: bytes | None = None) -> Exception:
    """Return the ConflictError or ReadConflictError for a failure. `data` is the record that was rejected."""
    if not failure.oid:  # not a real conflict: an operator has aborted the transaction
        return POSException.ConflictError(failure.message)
    serials = (failure.serial or Z64, failure.expected_serial or Z64)
    if failure.reason == pb.READ_CONFLICT:
        return POSException.ReadConflictError(oid=failure.oid, serials=serials)
    error = POSException.ConflictError(oid=failure.oid, serials=serials)
    if found := record_class(data or b""):  # given the record, ZODB might import its class
        error.class_name = sanitize_text(found.dotted_name)
    return error


def record_too_large(oid: bytes, size: int, limit: int, transaction_name: str = "") -> RecordTooLarge:
    """Return the error for a record that exceeds `limit`.

    `transaction_name` identifies its transaction in the message.
    """
    of = f" of {transaction_name}" if transaction_name else ""
    return RecordTooLarge(f"record of object {oid.hex()}{of} has {size} bytes, {_describe_limit(limit, 'record')}")


def transaction_too_large(transaction_name: str, size: int, objects: int, limit: int) -> RecordTooLarge:
    """Return the error for a transaction that exceeds `limit`."""
    return RecordTooLarge(
        f"{transaction_name} has {size} bytes or more in {objects} objects, "
        f"{_describe_limit(limit, 'transaction')}"
    )


def _describe_limit(limit: int, what: str) -> str:
    return (
        f"the limit is {limit}: raise it with --max-{what}-bytes on the nodes, or with max_{what}_bytes "
        "for an embedded database"
    )


def failure_to_error(failure: pb.Failure) -> Exception:
    """Return the ZODB exception that corresponds to a node's failure response."""
    text = failure.message or pb.Reason.Name(failure.reason)
    match failure.reason:
        case pb.NO_SUCH_OBJECT:
            return POSException.POSKeyError(failure.oid)
        case pb.CONFLICT | pb.READ_CONFLICT:
            return conflict_error(failure)
        case pb.PACKED:
            return POSException.ReadConflictError(text, oid=failure.oid or None)
        case pb.UNDO_REFUSED:
            return POSException.UndoError(text, failure.oid or None)
        case pb.UNSUPPORTED:
            return POSException.Unsupported(text)
        case pb.TOO_LARGE:
            return QuotaExceeded(text) if failure.over_quota else RecordTooLarge(text)
        case pb.READ_ONLY:
            return POSException.ReadOnlyError(text)
        case pb.LEASE_EXPIRED:
            return LeaseExpired(text)
        case pb.NO_UPLOAD:
            return UploadExpired(
                f"{text}. Uploads expire after one hour, so commit in batches if a transaction's blobs take longer"
            )
        case pb.UNKNOWN_VOTE | pb.STALE_TID:
            return POSException.StorageTransactionError(text)
        case pb.PROTOCOL_MISMATCH:
            return ProtocolMismatch(text)
        case pb.WRONG_CLUSTER:
            return WrongCluster(text)
        case pb.BUSY if failure.oid:  # another transaction has locked the object
            return POSException.ConflictError(text, oid=failure.oid)
        case pb.BUSY:
            return StorageBusy(text)
        case pb.STORAGE_FULL:
            return StorageFull(text)
        case pb.LAGGING | pb.STOPPING | pb.NOT_LEADER | pb.LEADERSHIP_LOST:
            return ClientDisconnected(text)
        case pb.INVALID:
            return InvalidRequest(text)
        case pb.INTERNAL:
            return POSException.StorageSystemError(text)
        case _:
            return POSException.StorageError(text)


#: Maps the errors of the cluster layer to their ZODB-compatible subclasses.
_ZODB_ERRORS: dict[type[BaseException], type[Exception]] = {
    cluster.BlobDamaged: BlobDamaged,
    cluster.BlobDirectoryFull: BlobDirectoryFull,
    cluster.ClientDisconnected: ClientDisconnected,
    cluster.CommitOutcomeUnknown: CommitOutcomeUnknown,
    cluster.DataCorrupt: DataCorrupt,
    cluster.DeliveryFailed: DeliveryFailed,
    cluster.DirectoryInUse: DirectoryInUse,
    cluster.EmbeddedError: EmbeddedError,
    cluster.NoSuchDatabase: NoSuchDatabase,
    cluster.ProtocolMismatch: ProtocolMismatch,
    cluster.AccessDenied: AccessDenied,
    cluster.StorageBusy: StorageBusy,
    cluster.StorageFull: StorageFull,
    cluster.ThreadsReplaced: ThreadsReplaced,
    cluster.WrongCluster: WrongCluster,
}


def to_zodb_error(error: cluster.ClusterError, oid: bytes = b"") -> Exception:
    """Convert an error of the cluster layer to a ZODB exception. `oid` is the default oid for a POSKeyError."""
    if isinstance(error, cluster.RequestRefused):
        if error.reason == pb.NO_SUCH_OBJECT:
            return POSException.POSKeyError(error.failure.oid or oid)
        return failure_to_error(error.failure)
    if isinstance(error, cluster.ClusterRolledBack):
        return POSException.ReadConflictError(str(error))
    known = next((_ZODB_ERRORS[each] for each in type(error).__mro__ if each in _ZODB_ERRORS), None)
    if known is None:
        return error
    converted = known(str(error))
    vars(converted).update(vars(error))
    return converted


class zodb_errors:  # noqa: N801
    """A context manager that converts errors of the cluster layer with `to_zodb_error`.

    A RequestRefused whose reason is in `unless` is not converted. The hot paths of loads and commits use `except
    ClusterError` instead, which costs nothing when there is no error.
    """

    def __init__(self, oid: bytes = b"", *, unless: Collection[int] = ()) -> None:
        self._oid = oid
        self._unless = unless

    def __enter__(self) -> None: ...

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if not isinstance(error, cluster.ClusterError):
            return
        if isinstance(error, cluster.RequestRefused) and error.reason in self._unless:
            return
        known = to_zodb_error(error, self._oid)
        if known is not error:
            raise known from (None if isinstance(known, POSException.POSKeyError) else error)
