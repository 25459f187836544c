"""ZODB's commit methods, and the lock that admits one transaction at a time. See also `tpc.py`."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterable, Sequence
from typing import Any

from raftstorage.client.errors import ClientDisconnected, ClusterError
from raftstorage.client.routing.retry import error_after_send

from ..cache import RecordCache
from ..cluster import Cluster
from ..cluster.joint import resolve_joint_outcome
from ..cluster.replicas import ROLLED_BACK_MESSAGE
from ..zodb import POSException
from .errors import CommitOutcomeUnknown, to_zodb_error, zodb_errors
from .guards import check_commit_snapshot
from .multidb import LIST_REFERENCE_OPCODES, check_distinct_clusters, mark_referenced_databases
from .oids import OidAllocator
from .restore import restore_all
from .tpc import ActiveTransaction, Phase, VotedTransaction

#: A thread that has waited this long for the commit lock first checks that there is a leader. This is also the
#: minimum timeout of that check.
LEADER_CHECK_SECONDS = 2.0


class CommitMixin:
    """The methods of `ClientStorage` that write."""

    cluster: Cluster
    cache: RecordCache
    delivery_timeout: float
    _commit_lock: threading.Lock
    _phase: Phase | None
    _last_leader_failure: tuple[float, str]
    _thread_state: threading.local
    _oids: OidAllocator
    _read_only: bool
    _read_only_reason: tuple[str, ...]
    _is_checked: bool
    _wrapper: Any
    _crs_untransform_record_data: Callable[..., bytes]
    getTid: Callable[..., bytes]  # noqa: N815
    tryToResolveConflict: Callable[..., bytes]  # noqa: N815

    def new_oid(self) -> bytes:
        """Return a new, unique object id.

        Raises:
            ReadOnlyError: The storage is read-only.
            ClientDisconnected: A new range of oids was needed, and no leader responded within `wait_timeout`.
        """
        self._require_writable()
        with zodb_errors():
            return self._oids.allocate()

    def tpc_begin(self, transaction: Any, tid: bytes | None = None, status: str | bytes = " ") -> None:
        """Begin a two-phase commit. Blocks while another thread is committing through this storage.

        Args:
            transaction: The transaction's metadata. Pass the same object to the other commit methods.
            tid: The tid to commit with when restoring a transaction. By default, the cluster assigns the tid.
            status: The transaction's status character.

        Raises:
            ReadOnlyError: The storage is read-only.
            ReadConflictError: The cluster was rolled back after the transaction began.
            StorageTransactionError: `tpc_begin` was already called for this transaction.
            InvalidRequest: The transaction's user, description or extension is too long.
            ClientDisconnected: The call waited for other commits, and the cluster has no leader.
        """
        self._require_writable()
        epoch = self.cluster.invalidations.epoch
        if (
            getattr(self._thread_state, "epoch", epoch) != epoch
        ):  # fail only once: the retry reads the current state
            self._thread_state.epoch = epoch
            raise POSException.ReadConflictError(ROLLED_BACK_MESSAGE)
        if epoch:
            check_commit_snapshot(self.cluster.invalidations)
        if not self._is_checked:  # registerDB was called only on a wrapper such as DemoStorage
            check_distinct_clusters(self)
            self._is_checked = True
        phase = self._phase
        if phase is not None and phase.transaction is transaction:
            raise POSException.StorageTransactionError("tpc_begin was already called for this transaction")
        # `extend` and `map` acquire the lock and record that in one atomic step. An asynchronous exception, such
        # as Ctrl-C, therefore arrives either before the lock is acquired or after `taken` shows that it is.
        taken: list[bool] = []
        waited = 0.0
        try:
            taken.extend(map(self._commit_lock.acquire, (False,)))
            if not taken[0]:
                started = time.monotonic()
                taken.extend(map(self._commit_lock.acquire, (True,)))
                waited = time.monotonic() - started
            if waited > LEADER_CHECK_SECONDS:  # the threads ahead may have been waiting for a missing leader
                self._require_leader(waited)
            self._phase = ActiveTransaction(self, transaction, tid, status, epoch)
        except BaseException:
            if any(taken):
                self._commit_lock.release()
            raise

    def _require_leader(self, waited: float) -> None:
        """Raise ClientDisconnected if there is no leader. Threads later in the queue then fail immediately."""
        failed, message = self._last_leader_failure
        if waited > self.cluster.wait_timeout and time.monotonic() - failed < LEADER_CHECK_SECONDS:
            raise to_zodb_error(ClientDisconnected(message))
        try:
            with zodb_errors():
                self.cluster.read_point(max(self.cluster.wait_timeout - waited, LEADER_CHECK_SECONDS))
        except ClientDisconnected as error:
            self._last_leader_failure = time.monotonic(), str(error)
            raise

    def store(self, oid: bytes, serial: bytes | None, data: bytes, version: str, transaction: Any) -> None:
        """Add an object's new record to the transaction. Conflicts are detected later, by `tpc_vote`.

        Args:
            oid: The object id.
            serial: The tid of the revision that the change is based on, or None or zeros for a new object.
            data: The new record.
            version: Must be empty.
            transaction: The transaction passed to `tpc_begin`.

        Raises:
            RecordTooLarge: The record or the transaction exceeds the size limit.
            ReadOnlyError: The storage is read-only.
            StorageTransactionError: `transaction` is not the active transaction.
        """
        if version:
            raise POSException.Unsupported("versions")
        if LIST_REFERENCE_OPCODES in data:
            mark_referenced_databases(data)
        self._require_active(transaction).store(oid, serial, data)

    def restore(
        self, oid: bytes, serial: bytes, data: bytes | None, version: str, prev_txn: bytes | None, transaction: Any
    ) -> None:
        """Add a record copied from another storage, without checking for conflicts.

        Raises the same errors as `store`.

        Args:
            oid: The object id.
            serial: Ignored. The record gets the tid passed to `tpc_begin`.
            data: The record, or None for a deletion.
            version: Ignored.
            prev_txn: The tid of an earlier transaction that wrote the same data, or None.
            transaction: The transaction passed to `tpc_begin`.
        """
        self._require_active(transaction).restore(oid, data, prev_txn)

    def deleteObject(self, oid: bytes, serial: bytes, transaction: Any) -> None:  # noqa: N802
        """Delete an object in the transaction.

        `tpc_vote` raises ConflictError if `serial` is not the object's current revision, and POSKeyError if the
        object does not exist.

        Args:
            oid: The object id.
            serial: The tid of the object's current revision.
            transaction: The transaction passed to `tpc_begin`.

        Raises:
            Unsupported: A node is too old to support deletions.
            StorageTransactionError: `transaction` is not the active transaction.
        """
        self._require_active(transaction).delete(oid, serial)

    def discard_pending(self, oids: Iterable[bytes], transaction: Any) -> None:
        """Remove the stored records and read checks of some objects from the transaction. `take_back` is an alias.

        This also works after `tpc_vote` has reported a conflict, if the transaction has not been aborted.

        Args:
            oids: The object ids.
            transaction: The transaction passed to `tpc_begin`.

        Raises:
            StorageTransactionError: `transaction` is not the active transaction.
        """
        self._require_active(transaction).discard(oids)

    take_back = discard_pending

    def checkCurrentSerialInTransaction(  # noqa: N802
        self, oid: bytes, serial: bytes, transaction: Any
    ) -> None:
        """Make `tpc_vote` raise ReadConflictError unless an object's current revision is still `serial`.

        Args:
            oid: The object id.
            serial: The tid of the revision that the transaction has read.
            transaction: The transaction passed to `tpc_begin`.
        """
        self._require_active(transaction).check(oid, serial)

    def tpc_vote(self, transaction: Any) -> Sequence[bytes] | None:
        """Send the transaction to the leader, which checks it for conflicts and locks its objects.

        Args:
            transaction: The transaction passed to `tpc_begin`.

        Returns:
            The oids whose conflicts were resolved, or None if there were none.

        Raises:
            ConflictError: A write conflict could not be resolved.
            ReadConflictError: An object passed to `checkCurrentSerialInTransaction` has changed.
            RecordTooLarge: The transaction exceeds the size limit.
            ClientDisconnected: No leader responded within `wait_timeout`.
            StorageBusy, StorageFull: The cluster stayed overloaded, or out of disk space, until the timeout.
        """
        active = self._require_active(transaction)
        try:
            self._phase = voted = active.vote()
            voted.join_group()
        except BaseException:
            # ZODB never votes again, and calls tpc_abort only once: an interrupt there would leave the lock held.
            if type(self._wrapper).__name__ == "MVCCAdapter":
                self.tpc_abort(transaction)
            raise
        return voted.resolved or None

    def tpc_finish(self, transaction: Any, func: Callable[[bytes], object] = lambda tid: None) -> bytes:
        """Commit a transaction after a successful `tpc_vote`.

        If the application's transaction has also voted in other databases of the same cluster, the first
        `tpc_finish` commits in all of them atomically, with one tid.

        Args:
            transaction: The transaction passed to `tpc_begin`.
            func: Called with the new tid, before any other thread of this client can see the commit.

        Returns:
            The tid.

        Raises:
            CommitOutcomeUnknown: No node confirmed the outcome within `commit_timeout`. See `commit_outcome`.
            ConflictError: The vote's locks were lost in a failover or expired, and the objects have changed.
            ClientDisconnected: The commit could not be sent. Nothing was committed.
            StorageTransactionError: `tpc_vote` has not succeeded for this transaction.
        """
        phase = self._phase
        if not isinstance(phase, VotedTransaction) or phase.transaction is not transaction:
            self.tpc_abort(transaction)  # like other storages; otherwise the commit lock would never be released
            raise POSException.StorageTransactionError(
                "tpc_finish was called before tpc_vote or for a different transaction"
            )
        try:
            return phase.finish(func)
        except BaseException as error:
            if not isinstance(error, CommitOutcomeUnknown):
                phase.abort()  # release the locks, which other transactions may be waiting for
            raise
        finally:
            self._end_transaction()

    def commit_one_phase(
        self, transaction: Any, func: Callable[[bytes], object] = lambda tid: None
    ) -> tuple[bytes, Sequence[bytes]]:
        """Commit in one phase, with a single round trip to the leader. `commit_at_once` is an alias.

        Use this instead of `tpc_vote` and `tpc_finish` when no other storage is part of the transaction. If it
        raises, call `tpc_abort`.

        Args:
            transaction: The transaction passed to `tpc_begin`.
            func: Called with the new tid, as in `tpc_finish`.

        Returns:
            The tid, and the oids whose conflicts were resolved.

        Raises:
            ConflictError: A conflict could not be resolved. Nothing was committed.
            CommitOutcomeUnknown: No node confirmed the outcome within `commit_timeout`.
        """
        committed = self._require_active(transaction).commit(func)
        self._end_transaction()
        return committed

    commit_at_once = commit_one_phase

    def tpc_abort(self, transaction: Any) -> None:
        """Abort `transaction` and release its locks. Does nothing if it is not the transaction being committed."""
        phase = self._phase
        if phase is not None and phase.transaction is transaction:
            try:
                phase.abort()
            finally:
                self._end_transaction()

    def tpc_transaction(self) -> Any:
        """Return the transaction that is being committed, or None."""
        phase = self._phase
        return None if phase is None else phase.transaction

    def commit_outcome(self, unknown: CommitOutcomeUnknown) -> bytes:
        """Find out the outcome of a commit that raised CommitOutcomeUnknown.

        The transaction is committed at most once. If it was not committed, this raises the errors of `tpc_finish`.

        Args:
            unknown: The exception that the commit raised.

        Returns:
            The tid of the committed transaction.

        Raises:
            CommitOutcomeUnknown: The outcome is still unknown. An unreachable cluster causes this error, not
                ClientDisconnected.
            ValueError: `unknown` is a pickled copy of the error of a transaction that changed several databases.
        """
        if not (unknown.transaction_id or unknown._participants):
            raise ValueError(
                "cannot find out the outcome: the exception does not identify a transaction. If the transaction "
                "changed several databases, call `commit_outcome` in the process that committed it"
            )
        try:
            if unknown._participants:
                return resolve_joint_outcome(unknown, self.delivery_timeout)
            tid = self.cluster.resolve_outcome(unknown)
            self.cluster.invalidations.wait_for(tid, self.delivery_timeout)
        except ClusterError as error:
            raise to_zodb_error(
                error_after_send(error, unknown.transaction_id, unknown.body, unknown.era)
            ) from error
        return tid

    def copyTransactionsFrom(  # noqa: N802
        self, other: Any, verbose: object = 0, *, progress: Callable[[int, int], object] | None = None
    ) -> None:
        """Copy all transactions of another storage in order, with their tids, metadata and blobs.

        Records are copied unchanged. The copy continues after a failover.

        Args:
            other: The source storage. It must have an `iterator` method.
            verbose: Ignored.
            progress: Called after each transaction with the number of transactions and bytes copied so far.

        Raises:
            StorageTransactionError: The cluster already has later transactions.
            RecordTooLarge: A record or a transaction exceeds the size limit.
            ClientDisconnected: No leader responded within `commit_timeout`.
        """
        self._require_writable()
        with self._commit_lock, zodb_errors():
            restore_all(self.cluster, other, progress, self.delivery_timeout)

    def _require_writable(self) -> None:
        if self._read_only:
            raise POSException.ReadOnlyError(*self._read_only_reason)

    def _require_active(self, transaction: Any) -> ActiveTransaction:
        """Return the state of the active transaction, which must be `transaction` and must not have voted.

        Raises ReadOnlyError for a read-only storage, and StorageTransactionError if either condition fails.
        """
        phase = self._phase
        if not isinstance(phase, ActiveTransaction) or phase.transaction is not transaction:
            self._require_writable()
            raise POSException.StorageTransactionError(
                "tpc_begin was not called for this transaction, or tpc_vote was already called"
            )
        return phase

    def _end_transaction(self) -> None:
        """End the current transaction and release the commit lock."""
        try:
            phase, invalidations = self._phase, self.cluster.invalidations
            if invalidations.held is not None:  # an exception has interrupted the commit's own cleanup
                invalidations.release()
            if phase is not None and phase.blobs is not None:
                phase.blobs.drop()
        finally:  # both statements are on one line, so that no asynchronous exception can come between them
            self._phase = None; self._commit_lock.release()  # fmt: skip # noqa: E702
