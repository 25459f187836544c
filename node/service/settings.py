"""The settings that a standalone, embedded or simulated node passes to its Storage service."""

from __future__ import annotations

from dataclasses import dataclass

from raftstorage.node.replica.admission import Amount

DEFAULT_CALL_LIMIT = Amount(1024, 16 << 20)


@dataclass(frozen=True, slots=True)
class ServiceSettings:
    """The limits on clients' requests and queues, and the node options that affect how requests are served.

    Attributes:
        max_record_bytes: Maximum size of one record.
        max_transaction_bytes: Maximum size of one transaction.
        lease_ms: How long a vote keeps its objects locked.
        queue_items: Maximum number of events in a session's send queue.
        queue_bytes: Maximum size of a session's send queue.
        waiting_votes: Maximum number of votes and commits that wait for locks.
        calls: Maximum requests in flight per session.
        sessions: Maximum number of sessions.
        session_part_bytes: Maximum size of one session's parts that have no Vote or Commit yet. 0 means twice
            `max_transaction_bytes`.
        part_bytes: The same limit for all sessions together. 0 means four times `max_transaction_bytes`.
        held_bytes: Maximum memory for all voted, waiting and proposed transactions. 0 means four times
            `max_transaction_bytes`, but at most `validation.MAX_PENDING_BYTES`.
        max_blob_bytes: Maximum size of one blob. 0 means unlimited.
        slice_objects: Objects of a large transaction that are checked for conflicts per loop iteration. 0 means a
            default that takes a few milliseconds.
        blob_store: The location from which offloaded blobs are served, or an empty string.
        max_reservation_ms: The longest time for which a retry may reserve its objects. 0 disables reservations.
        follows: The node has --follow, so its unused default database must not accept a first transaction.
        await_restore: The node has --await-restore.
        restore_source: The node's --restore-source.
        without_backup: The node has --without-backup.
        has_backup_job: The node has --separate-job backup.
        expires_uploads: Whether the leader removes uploads that have been idle for an hour.
    """

    max_record_bytes: int = 64 << 20
    max_transaction_bytes: int = 256 << 20
    lease_ms: int = 30_000
    queue_items: int = 100_000
    queue_bytes: int = 64 << 20
    waiting_votes: int = 10_000
    calls: Amount = DEFAULT_CALL_LIMIT
    sessions: int = 10_000
    session_part_bytes: int = 0
    part_bytes: int = 0
    held_bytes: int = 0
    max_blob_bytes: int = 0
    slice_objects: int = 0
    blob_store: str = ""
    max_reservation_ms: int = 10_000
    follows: bool = False
    await_restore: bool = False
    restore_source: str = ""
    without_backup: bool = False
    has_backup_job: bool = False
    expires_uploads: bool = True
