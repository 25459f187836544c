"""Result types and exceptions of the storage engine.

The engine is deterministic: its results depend only on the applied entries, never on a clock, randomness, local
settings or hash order. An `oid`, `tid` or `serial` is 8 bytes long; see `storage.proto`.
"""

from __future__ import annotations

import errno
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import NamedTuple, Protocol

from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.tids import Z64 as Z64  # Re-exported for the other modules of the node.

#: Maximum number of conflicts reported for one transaction. Later conflicts are omitted.
MAX_CONFLICTS = 100


class EngineError(Exception):
    """The state on disk is invalid, for example a checksum mismatch, a missing key or another node's directory.

    The subclasses are the other kinds of storage failure. A failure gets its kind where it arises, so no handler
    needs to interpret the message. `errno` is the system's error number, if that has decided the kind.
    """

    #: Whether the failure is evidence of corrupt data.
    is_corrupt = True

    def __init__(self, message: str = "", errno: int | None = None) -> None:
        super().__init__(message)
        self.errno = errno

    def with_message(self, message: str) -> EngineError:
        """Return an error of the same kind. It has no traceback, which could keep an iterator open."""
        return type(self)(message, self.errno)


class TableCorrupt(EngineError):
    """RocksDB cannot read a table or its manifest, so a compaction or a pack could fail too."""


class EngineAccessError(EngineError):
    """The system has refused an access, for lack of permissions, descriptors or memory. The data may be intact."""

    is_corrupt = False


class EngineWriteError(EngineError):
    """The state could not be written. The data on disk is out of date but intact."""

    is_corrupt = False


class InstallationError(EngineError):
    """A file of this package is missing or unreadable. The data may be intact."""

    is_corrupt = False


class UnsupportedFormat(EngineError):
    """A later release has written the database."""

    is_corrupt = False


_ACCESS_ERRNOS = (errno.EACCES, errno.EPERM, errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.EAGAIN, errno.ENOLCK)
_DISK_FULL_ERRNOS = (errno.ENOSPC, errno.EDQUOT)
_WRITE_ERRNOS = (*_DISK_FULL_ERRNOS, errno.EROFS, errno.EMLINK, errno.EXDEV, errno.EOPNOTSUPP)
#: The kind of each error number that says nothing about the data.
ERROR_TYPES: dict[int, type[EngineError]] = {
    **dict.fromkeys(_ACCESS_ERRNOS, EngineAccessError),
    **dict.fromkeys(_WRITE_ERRNOS, EngineWriteError),
}


def classify_failure(error: Exception, message: str = "") -> EngineError:
    """Return the EngineError for a failure to read or link a data file. An EngineError keeps its kind."""
    if isinstance(error, EngineError):
        return error.with_message(message or str(error))
    number = getattr(error, "errno", 0)
    return ERROR_TYPES.get(number, EngineError)(message or str(error), number)


def is_inaccessible(error: BaseException) -> bool:
    return isinstance(error, EngineAccessError) or getattr(error, "errno", 0) in _ACCESS_ERRNOS


def is_disk_full(error: BaseException | None) -> bool:
    """Return whether a full disk or quota has caused `error`."""
    return error is not None and (getattr(error, "errno", 0) in _DISK_FULL_ERRNOS or is_disk_full(error.__cause__))


class CommandRejected(Exception):
    """A command cannot be applied. The message says why.

    The message must be identical on every node, so it must not include text from a library. A message that rejects
    a fragment is also stored with the fragment sequence and is part of the digest that replicas compare, so it
    must not change between releases either.
    """


class PackedError(Exception):
    """The requested data was, or may have been, removed by a pack. `packed_tid` is the tid of that pack."""

    def __init__(self, packed_tid: bytes) -> None:
        super().__init__(f"the database was packed to tid {packed_tid.hex()}")
        self.packed_tid = packed_tid


class RecordTooLarge(Exception):
    """The data of a revision exceeds the caller's size limit and was not read.

    `serial` and `next_serial` have the same meaning as in `Revision`.
    """

    def __init__(self, serial: bytes, next_serial: bytes | None) -> None:
        super().__init__(f"revision {serial.hex()} exceeds the requested size limit")
        self.serial = serial
        self.next_serial = next_serial


class OperationInterrupted(Exception):
    """A long-running operation is invalid, because the database was packed or replaced by a Raft snapshot."""


class DatabaseDropped(OperationInterrupted):
    """The database was dropped, so it can no longer be read."""

    def __init__(self) -> None:
        super().__init__("the database was dropped")


class Revision(NamedTuple):
    """One revision of an object.

    `data` is None if this revision deleted the object. `next_serial` is None if this is the current revision.
    """

    data: bytes | None
    serial: bytes
    next_serial: bytes | None


@dataclass(frozen=True, slots=True)
class Pack:
    """The replicated state of a pack.

    Attributes:
        pack_id: The id of the pack request.
        tid: The tid that the database was packed to.
        collect: Whether the pack includes garbage collection.
        is_collected: Whether garbage collection has found all garbage.
        garbage_objects: The number of garbage objects found so far.
        garbage_bytes: The total size of those objects.
        unless_marked: Whether setting the keep-garbage mark stops the garbage collection.
        is_unreferenced: Whether the operator has stated that no other database refers to this database.
        is_postponed: Whether garbage collection has ended early, because another database was being filled.
    """

    pack_id: bytes = b""
    tid: bytes = b""
    collect: bool = False
    is_collected: bool = False
    garbage_objects: int = 0
    garbage_bytes: int = 0

    @property
    def version(self) -> bytes:
        """A value that changes whenever a pack makes more data invisible, and never repeats."""
        return (self.tid or Z64) + bytes([self.collect]) + self.garbage_objects.to_bytes(8)

    unless_marked: bool = False
    is_unreferenced: bool = False
    is_postponed: bool = False

    @property
    def follows_other_databases(self) -> bool:
        """Whether the references of the cluster's other databases keep objects."""
        return self.unless_marked and not self.is_unreferenced


class ErasureStep(NamedTuple):
    """The progress of an erasure after one step.

    Attributes:
        phase: What the erasure is doing, for the command's output.
        done: The number of finished items in this phase.
        total: The number of all items in this phase, or 0 if it is unknown.
        missing_bytes: If not 0, the step lacked this much disk space and did nothing. The next step repeats it.
        is_bulk: Whether the step has kept the disk busy.
    """

    phase: str
    done: int = 0
    total: int = 0
    missing_bytes: int = 0
    is_bulk: bool = False


class MarkProgress(NamedTuple):
    """How far garbage collection has progressed.

    The references in all transactions up to `tid` have been marked. All garbage with an oid below
    `collected_below` has been reported; that field is empty if the sweep has not reported anything yet.
    """

    tid: bytes
    collected_below: bytes


class MarkedPage(NamedTuple):
    """One page of the mark bitmap, covering the 1,024 oids that start at `page * 1024`.

    Both bitmaps are little-endian with one bit per oid. `marked` has the reachable objects, and `grey` has the
    marked objects whose references have not been followed yet.
    """

    page: int
    marked: bytes
    grey: bytes


@dataclass(frozen=True, slots=True)
class Conflict:
    """An object whose committed serial differs from the serial that a transaction expected.

    `is_read_conflict` is true if the transaction only read the object (a `ReadCheck`). An empty `oid` stands for
    the whole database: see `Commits.find_database_conflict`.
    """

    oid: bytes
    serial: bytes
    expected: bytes
    is_read_conflict: bool = False


class OidSequence(Protocol):
    """The oids of a large transaction, read lazily. A page takes about 1 ms, so a full iteration can be slow."""

    def __len__(self) -> int: ...
    def __iter__(self) -> Iterator[bytes]: ...
    @property
    def page_count(self) -> int: ...
    def pages(self, first: int = 0) -> Iterator[tuple[bytes, ...]]:
        """Yield the pages in stored order, starting at page `first`. Entries may be applied between pages."""

    @property
    def last_page(self) -> tuple[bytes, ...]:
        """The last page, which is held in memory. It has the oids from the transaction's final log entry."""


class ApplyResult(NamedTuple):
    """The result of applying one log entry. It is identical on every node.

    Attributes:
        index: The log index of the entry.
        transaction_id: The id of the transaction that the entry belongs to.
        tid: The tid of the committed transaction, or of the original commit if this entry is a duplicate. None if
            the entry is not a commit or the commit failed.
        oids: The changed oids in stored order, as an `OidSequence` if the transaction was fragmented. Empty for a
            duplicate.
        previous_tid: The tid that precedes a newly committed transaction.
        staged_oids: The oids in a fragment. They are not visible yet, and never will be if the sequence is
            aborted.
        conflicts: Up to MAX_CONFLICTS conflicts that prevented the commit.
        rejection: Why the command failed other than by a conflict, such as a stale tid or a malformed command.
        first_oid: The first oid allocated by an AllocateCommand.
        is_duplicate: Whether an earlier entry already committed this transaction id, or made this catalog change.
        membership: The data of a MEMBERSHIP entry.
        pack: The state of the latest pack after an accepted PackCommand or CollectCommand.
        missing_blob_oid: The object whose missing or incomplete blob upload caused the rejection.
        uploaded_bytes: The size of the upload after a BlobCommand, even if the command was rejected.
        is_read_only: Whether the command was rejected because this site does not accept writes.
        is_retryable: Whether the commit was rejected only because of another commit: its predecessor in a copy, or
            another participant of a joint commit.
        participants: For a joint commit, the number and the result of each database.
    """

    # This field shadows `tuple.index`.
    index: int  # type: ignore[assignment]
    transaction_id: bytes = b""
    tid: bytes | None = None
    oids: tuple[bytes, ...] | OidSequence = ()
    previous_tid: bytes = b""
    staged_oids: tuple[bytes, ...] = ()
    conflicts: tuple[Conflict, ...] = ()
    rejection: str = ""
    first_oid: bytes | None = None
    is_duplicate: bool = False
    membership: bytes = b""
    pack: Pack | None = None
    missing_blob_oid: bytes = b""
    uploaded_bytes: int | None = None
    is_read_only: bool = False
    is_retryable: bool = False
    participants: tuple[tuple[int, ApplyResult], ...] = ()


@dataclass(frozen=True, slots=True)
class Checkpoint:
    """A copy of the state after the log entry with the given `index` and `term`.

    `membership` is the value of `Databases.membership` at that entry. If `finish` is set, call it in a worker
    thread to copy the remaining data; it may raise OSError.
    """

    index: int
    term: int
    membership: bytes
    finish: Callable[[], None] | None = None


class ScanPosition(NamedTuple):
    """The position at which `Reader.transactions` resumes: the transaction `tid`, and an offset in it.

    `skip` is opaque except for its sign. It is positive if some records of that transaction were already returned.
    """

    tid: bytes
    skip: int = 0


def append_page(
    transactions: list[pb.CommittedTransaction], page: list[pb.CommittedTransaction], skip: int
) -> None:
    """Append a page from `Reader.transactions` to `transactions`, merging a transaction that spans both.

    `skip` is the value with which the page was requested.
    """
    is_continuation = (
        skip > 0 and bool(page) and page[0].tid == transactions[-1].tid
    )  # The tids differ if a pack has removed the rest of the transaction in the meantime.
    if is_continuation:
        transactions[-1].records.extend(page[0].records)
    transactions += page[is_continuation:]


#: A transaction's tid and the oids it changed, in stored order.
TransactionChanges = tuple[bytes, tuple[bytes, ...] | OidSequence]
