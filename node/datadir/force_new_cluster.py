"""`raftstorage recover`: turns a stopped node into a single-node cluster.

This is used after the loss of a majority, or to start from a backup. Recovery appends one membership entry to the
log, with this node as the only member and a new timeline id. In Raft, the latest membership in the log takes
effect whether or not it is committed. On its next start, the node therefore elects itself and commits its entire
log.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path

from google.protobuf.message import DecodeError
from raftstorage.node.datadir.clone_detection import record_start
from raftstorage.node.datadir.identity import (
    DirectoryError,
    NodeDirectory,
    NodeIdentity,
    NodeMetadata,
    new_instance,
)
from raftstorage.node.datadir.integrity_record import read_record
from raftstorage.node.datadir.log_check import PAGE_BYTES, LogTailLost, log_covers
from raftstorage.node.datadir.segment_record import SegmentRecord
from raftstorage.node.datadir.startup import DurableState, open_durable_state
from raftstorage.node.engine.types import Z64, EngineError
from raftstorage.node.raft.log import Configurations, RaftLog
from raftstorage.node.raft.membership import Membership, force_single_member
from raftstorage.node.raft.types import Entry, EntryKind, HardState
from raftstorage.node.versions import VERSIONS, check_directory_level
from raftstorage.node.wal import Wal
from raftstorage.proto import OID_SKIP_LEVEL
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.util.presence import exists

#: The most segments that a recovery can add: to open the log, to reset it, for the entry, and to close it.
MAX_NEW_SEGMENTS = 4


@dataclass(frozen=True, slots=True)
class StoppedNode:
    """A summary of a stopped node's data.

    Attributes:
        identity: The identity in `node.json`.
        membership: The latest membership, whether or not it is committed.
        last_tid: The latest transaction in any of the databases or in the log.
        last_index: The index of the last log entry.
        last_term: The term of the last log entry.
        uncertain: The number of log entries of which this node does not know whether they were committed.
        log_loss: How the log is known to have lost its tail, or "" if it has not.
        corruption: The corrupt data that the node has found, or "". A recovery keeps that finding.
    """

    identity: NodeIdentity
    membership: Membership
    last_tid: bytes
    last_index: int
    last_term: int
    uncertain: int
    log_loss: str = ""
    corruption: str = ""


class Recovery:
    """A stopped node's data directory, opened and locked by `open_for_recovery`."""

    def __init__(self, directory: NodeDirectory, identity: NodeIdentity, durable: DurableState) -> None:
        self._directory = directory
        self._wal = durable.wal
        databases, log = durable.databases, RaftLog(durable.wal)
        self._applied = applied, term = databases.applied_index, databases.applied_term
        last_tid = max(each.last_tid for each in databases.engines.values())
        # The database may be newer than all that remains of the log.
        if durable.log_loss and not log_covers(durable.wal, applied, term):
            stopped = StoppedNode(identity, durable.membership, last_tid, applied, term, 0, durable.log_loss)
        else:
            stopped = StoppedNode(
                identity,
                Configurations(durable.membership, applied, log, PAGE_BYTES).latest,
                max(_last_tid(durable.wal, applied), last_tid),
                log.last_index,
                log.last_term,
                log.last_index - max(applied, durable.hint.index),
                durable.log_loss,
            )
        self.stopped = replace(stopped, corruption=read_record(directory.path).finding)

    def recover(self) -> str:
        """Atomically make this node the only member, and return the new timeline id.

        Raises OSError or WalError if a write fails.
        """
        identity, before = self.stopped.identity, self.stopped.membership
        # A timeline that has no id is identified by the cluster id. Record the cluster id as a past timeline id,
        # so that the former members can recognise their timeline.
        before = replace(before, timeline_id=before.timeline_id or identity.cluster_id)
        after = force_single_member(before, identity.node_id, VERSIONS.level, new_instance())
        # Applying the entry skips oids only at this level, which the only member would reach right afterwards.
        after = replace(after, level=max(after.level, min(OID_SKIP_LEVEL, VERSIONS.level)))
        if self.stopped.log_loss:
            self._repair_log()
        term = max(self._wal.hard_state.term, self.stopped.last_term) + 1
        entry = Entry(term, self._wal.last_index() + 1, EntryKind.MEMBERSHIP, after.encode())
        self._wal.write(HardState(term, identity.node_id), [entry])
        # The log entry above completes the recovery. A new directory id distinguishes this directory from its
        # copies.
        identity = replace(identity, members={}, instance=new_instance())
        self._directory.write(NodeMetadata(identity))
        self._wal.record_sequence = SegmentRecord(self._directory.path, identity.instance).advance
        self._wal.record_sequence(self._wal.newest_sequence)
        # Without this record, the next start would detect a copied directory and change the timeline id again.
        record_start(self._directory.path, inode=self._directory.inode, is_server=False)
        return after.timeline_id

    def _repair_log(self) -> None:
        """Make a log that has lost its tail writable, and let it continue from the database."""
        wal, stopped = self._wal, self.stopped
        # New segments must not hide the loss after a crash here. Only the new directory id ends the refusal.
        record = SegmentRecord(self._directory.path, stopped.identity.instance)
        record.write(wal.newest_sequence + MAX_NEW_SEGMENTS + 1)
        wal.make_writable()
        wal.reset(*self._applied)  # this keeps the entries that follow the applied entry


@contextmanager
def open_for_recovery(path: Path, *, accepts_loss: bool = False) -> Iterator[Recovery]:
    """Lock and open a stopped node's data directory for recovery. See `check_log` for `accepts_loss`.

    Raises DirectoryError if the directory has no database or is in use, and any error of `open_durable_state`.
    """
    if not exists(path):
        raise DirectoryError(f"there is no database in {path}")
    directory = NodeDirectory.open(path)
    try:
        if directory.metadata is None:
            raise DirectoryError(f"there is no database in {path}")
        identity = directory.metadata.identity
        with open_durable_state(directory, identity, accepts_loss=accepts_loss) as durable:
            recovery = Recovery(directory, identity, durable)
            if durable.log_loss and not recovery.stopped.last_index:
                raise EngineError(
                    f"{durable.log_loss}, and no data remains. Use another node, or restore a backup"
                )
            if not identity.node_id or not recovery.stopped.last_index:
                raise DirectoryError(f"cannot recover {path}: the node has not received any data yet")
            if problem := check_directory_level(path, recovery.stopped.membership.level, VERSIONS):
                raise DirectoryError(problem)
            yield recovery
    except LogTailLost as error:
        raise LogTailLost(
            error.loss,
            "Prefer another node or a backup, if it is more recent. To continue without the lost commits, copy "
            "the directory, and repeat this command with --accept-log-loss. With --dry-run, it shows what remains",
        ) from error
    finally:
        directory.close()


def _last_tid(wal: Wal, applied: int) -> bytes:
    """Return the highest tid among the unapplied commits in the log."""
    newest, low = Z64, applied + 1
    while low <= wal.last_index():
        entries = wal.entries(low, wal.last_index() + 1, PAGE_BYTES)
        newest = max(newest, *map(_entry_tid, entries))
        low += len(entries)
    return newest


def _entry_tid(entry: Entry) -> bytes:
    if entry.kind is not EntryKind.COMMAND:
        return Z64
    try:
        command = pb.Command.FromString(entry.data)
    except DecodeError:
        return Z64
    return (command.joint.participants[0].commit if command.joint.participants else command.commit).tid or Z64
