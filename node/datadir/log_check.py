"""Decides whether a node can start from its log and its database, before either is opened for writing.

Opening them for writing destroys data: RocksDB deletes the tables that its manifest does not list, and the log
zeros whatever follows its last valid record. A refused directory must keep both, so that it can be salvaged.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from raftstorage.node.datadir.identity import NodeIdentity
from raftstorage.node.datadir.segment_record import SegmentRecord
from raftstorage.node.engine.schema import MEMBERSHIP_KEY, STATE_KEY, StoredState, read_state, unseal
from raftstorage.node.engine.types import EngineError
from raftstorage.node.raft.log import Configurations, RaftLog
from raftstorage.node.raft.membership import Membership
from raftstorage.node.snapshots.install import InstalledDatabase
from raftstorage.node.wal import Wal
from raftstorage.proto.util.text import quote_argument

#: Bytes of log read per batch.
PAGE_BYTES = 1 << 20


class LogTailLost(EngineError):
    """The log has lost its latest writes. `loss` is the message without the advice."""

    def __init__(self, loss: str, advice: str) -> None:
        super().__init__(f"{loss}. {advice}")
        self.loss = loss


class FlushedState(NamedTuple):
    """The last applied entry and the encoded membership of a database on disk."""

    applied_index: int = 0
    applied_term: int = 0
    membership: bytes = b""

    @classmethod
    def read(cls, get_meta: Callable[[bytes], bytes | None]) -> FlushedState:
        """Read the state from the store's `meta` family. Raises EngineError if it is corrupt or too new."""
        state, membership = get_meta(STATE_KEY), get_meta(MEMBERSHIP_KEY)
        stored = StoredState() if state is None else read_state(state)[0]
        return cls(
            stored.applied_index,
            stored.term,
            b"" if membership is None else unseal("meta", MEMBERSHIP_KEY, membership),
        )


def decode_membership(applied: bytes, identity: NodeIdentity) -> Membership:
    """Decode a database's membership. It is empty if no entry has changed the initial members."""
    if applied:
        return Membership.decode(applied)
    return Membership.initial(identity.members) if identity.members else Membership()


def log_covers(wal: Wal, index: int, term: int) -> bool:
    """Return whether the log contains the entry with this index and term, or has been compacted beyond it."""
    return wal.base[0] > index or (wal.last_index() >= index and wal.term(index) == term)


def is_reset_pending(wal: Wal, installed: InstalledDatabase) -> bool:
    """Return whether the node crashed after switching to a Raft snapshot, but before resetting the log."""
    return installed.index > 0 and not log_covers(wal, installed.index, installed.term)


def check_log(
    wal: Wal,
    flushed: FlushedState,
    installed: InstalledDatabase,
    identity: NodeIdentity,
    record: SegmentRecord,
    *,
    accepts_loss: bool = False,
) -> str:
    """Raise EngineError if the log or the database has lost data. This changes nothing.

    If `accepts_loss`, a lost tail of the log is not an error, and the result describes it. Otherwise it is "".
    """
    applied = flushed.applied_index
    if applied < installed.index:
        raise EngineError(
            f"the installed snapshot {installed.name} is incomplete: it is only applied up to entry {applied}. "
            "Keep this directory, and replace the node or restore a backup"
        )
    if applied < wal.base[0]:
        raise EngineError(
            f"the log starts after entry {wal.base[0]}, but the database {installed.name} is only "
            f"applied up to entry {applied}: the database has lost data that was on disk. "
            "Keep this directory, and replace the node or restore a backup"
        )
    last = installed.index if is_reset_pending(wal, installed) else wal.last_index()
    if wal.newest_sequence < (recorded := record.read()):
        evidence = f"segment {recorded} is missing from {record.directory.absolute() / 'log'}"
    elif applied > last:
        evidence = (
            f"the log ends at entry {last}, but the database {installed.name} is applied up to entry {applied}"
        )
    else:
        return ""
    loss = f"{evidence}: the log has lost its tail"
    if not accepts_loss:
        raise LogTailLost(loss, _advise(wal, flushed, identity, record))
    return loss


def _advise(wal: Wal, flushed: FlushedState, identity: NodeIdentity, record: SegmentRecord) -> str:
    """Say what to do about a lost tail. A node that has forgotten its votes must never rejoin other voters."""
    applied = decode_membership(flushed.membership, identity)
    latest = Configurations(applied, flushed.applied_index, RaftLog(wal), PAGE_BYTES).latest
    if latest.configurations != (frozenset({identity.node_id}),):
        join = "--join --learner" if identity.node_id in latest.learners else "--join"
        return f"Replace this node: move its directory aside, and start it with an empty directory and {join}"
    advice = (
        "The remaining data lists no other voter; if there is one, replace this node. Otherwise acknowledged "
        "commits may be lost: put the missing files back, or restore a backup"
    )
    if not (flushed.applied_index or wal.last_index()):
        return advice
    return (
        f"{advice}. To continue without those commits, copy the directory, and run `raftstorage recover --dir "
        f"{quote_argument(record.directory.absolute())} --accept-log-loss`"
    )
