"""The proof that the oids in a revert's source, such as a backup, name the same objects as in the database."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from raftstorage.client.backup.storage import BackupStorage, get_archive
from raftstorage.client.cluster import Cluster
from raftstorage.client.cluster.filling import read_fill_state
from raftstorage.client.zodb import POSException
from raftstorage.proto.epochs import NO_POSITION, Ancestry, Position, compare_epochs, was_committed_separately

from ..records.graph import iter_prefetched, load_record
from .revert_plan import RevertPlan, RevertRefused, describe_object

if TYPE_CHECKING:
    from ..interfaces import ObjectReader


def require_same_objects(connection: ObjectReader, source: ObjectReader, plan: RevertPlan) -> None:
    """Raise RevertRefused unless the epochs, or a revision that both have, identify each object of `plan`."""
    ours, theirs = connection.db().storage, source.db().storage
    position, other = _read_position(ours), _read_position(theirs)

    def has_revision(storage: Any, reader: ObjectReader, oid: bytes) -> bool:
        record, serial = reader.load(oid)
        if serial > storage.lastTransaction() or was_committed_separately(position, other, serial):
            return False
        try:
            return bool(storage.loadSerial(oid, serial) == record)
        except (POSException.POSKeyError, POSException.ReadConflictError):
            return False

    for oid in iter_prefetched(sorted(plan.subtree | plan.boundary), source, connection):
        if load_record(connection, oid) is None or load_record(source, oid) is None:
            continue
        written = other.at(serial := source.load(oid)[1]).recorded
        if written.last_tid == serial and compare_epochs(written, position) is Ancestry.ANCESTOR:
            continue
        if not (has_revision(ours, source, oid) or has_revision(theirs, connection, oid)):
            raise RevertRefused(
                f"cannot revert {describe_object(source, oid)} from {theirs.getName()}: nothing proves that its "
                "id belongs to the same object in this database. Nothing was changed. Use `raftstorage revert "
                "--backup`, which compares more history, or `connection.copy`, which gives the objects new ids"
            )


def _read_position(storage: Any) -> Position:
    if isinstance(storage, BackupStorage):
        return get_archive(storage).manifest.position
    cluster = getattr(storage, "cluster", None)
    return read_fill_state(cluster).position if isinstance(cluster, Cluster) else NO_POSITION
