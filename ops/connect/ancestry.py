"""Reads from clusters and backups what `proto.epochs.compare` needs: positions, and single transactions."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from raftstorage.client.backup.archive import Archive
from raftstorage.client.backup.segment import Revision
from raftstorage.client.cluster import Call, Cluster
from raftstorage.client.cluster.calls.filling import read_fill_state
from raftstorage.client.storage.history.transaction_reader import TransactionReader
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.epochs import (
    Ancestry,
    Position,
    Presence,
    compare,
    compare_epochs,
    was_committed_separately,
)


def read_position(cluster: Cluster) -> Position:
    """Return the position that includes every commit and pack before this call. See `Cluster.read_point`."""
    return read_fill_state(cluster).position


def find_in_cluster(cluster: Cluster, tid: bytes) -> Presence:
    """Look up a transaction that is not later than the cluster's last."""
    return _find_in_page(_read_first_page(cluster, tid, only_oids=True), tid)


def find_in_backup(archive: Archive, tid: bytes) -> Presence:
    """Look up a transaction in a backup. A prune counts as a pack."""
    parts = [part for part in archive.manifest.parts if part.after < tid <= part.last]
    if any(archive.segment(part).find_header(tid) for part in parts):
        return Presence.FOUND
    return Presence.PACKED if parts and all(part.restorable_from >= tid for part in parts) else Presence.MISSING


def find_in_both(archive: Archive, cluster: Cluster, tid: bytes) -> Presence:
    """Look up a transaction in a backup and in a cluster that may be another database, and compare its records.

    Only the cluster's first page of records is compared, which bounds the memory.
    """
    if was_committed_separately(archive.manifest.position, read_position(cluster), tid):
        return Presence.MISSING
    page = _read_first_page(cluster, tid, only_oids=False)
    found = {_find_in_page(page, tid), find_in_backup(archive, tid)}
    if found != {Presence.FOUND}:
        return Presence.MISSING if Presence.MISSING in found else Presence.PACKED
    parts = (part for part in archive.manifest.parts if part.after < tid <= part.last)
    part = min(parts, key=lambda part: part.restorable_from)
    stored = {record.oid: record.data for each in page.transactions for record in each.records}
    is_stored_complete = page.packed < tid and not page.more and page.transactions[0].status != b"p"
    is_saved_complete, saved, equal = part.restorable_from < tid, 0, 0
    for item in archive.segment(part).items(tid, tid):
        if isinstance(item, Revision):
            if stored.get(item.oid) not in (None, item.data or b""):
                return Presence.MISSING
            saved, equal = saved + 1, equal + (item.oid in stored)
    if (is_stored_complete and equal < saved) or (is_saved_complete and equal < len(stored)):
        return Presence.MISSING
    return Presence.FOUND if equal or not (saved or stored) else Presence.PACKED


def compare_restore_point(archive: Archive, point: bytes, cluster: Cluster) -> Ancestry:
    """Decide whether the cluster once had the state that the backup restores at `point`.

    Later contents of the backup do not matter. The result is ASSUMED only for a backup of this very timeline that
    has no position.
    """
    return compare(
        archive.manifest.position.at(archive.last_transaction(point)),
        read_position(cluster),
        partial(find_in_both, archive, cluster),
        is_same_timeline=archive.manifest.timeline_id == cluster.timeline_id,
    )


def describe_lost_change(copy: Position, source: Position, find: Callable[[bytes], Presence]) -> str:
    """Name a change that a refused copy has and its source lacks. The arguments are those of `compare`."""
    has_transactions = compare(copy.at(copy.last_tid), source, find) is Ancestry.ANCESTOR
    return f"pack step {copy.pack_steps}" if has_transactions else f"transaction {copy.last_tid.hex()}"


def is_rolled_back(earlier: Position, later: Position) -> bool:
    """Return whether a source has lost changes between two readings of its position."""
    return compare_epochs(earlier.recorded, later) in (Ancestry.AHEAD, Ancestry.DIVERGED)


def may_have_collected(cluster: Cluster, since: Position) -> bool:
    """Return whether a pack may have removed objects after `since`. The pack that records a gap does not count."""
    steps = read_position(cluster).pack_steps - since.pack_steps
    if steps == 1:
        return cluster.read(Call("pack_progress", pb.PackProgress()), leader_first=True).pack.collect
    return steps > 1


def timeline_ids(cluster: Cluster) -> set[str]:
    """Return the timeline ids that a backup of this database, from any of its sites, can have."""
    return {cluster.timeline_id, cluster.site.role.source_timeline_id, *cluster.site.names} - {""}


def is_backup_of(archive: Archive, cluster: Cluster) -> bool:
    """Return whether the backup was made of this database, at any site. The two may have diverged since."""
    manifest = archive.manifest
    if timeline_ids(cluster) & {manifest.timeline_id, manifest.origin}:
        return True
    return bool(manifest.recorded.epochs) and manifest.recorded.shares_epoch(read_position(cluster))


def _read_first_page(cluster: Cluster, tid: bytes, *, only_oids: bool) -> pb.Transactions:
    return next(TransactionReader(cluster, tid, on_pack="continue").pages(tid, tid, only_oids=only_oids))


def _find_in_page(page: pb.Transactions, tid: bytes) -> Presence:
    if any(each.tid == tid for each in page.transactions):
        return Presence.FOUND
    return Presence.PACKED if page.packed >= tid else Presence.MISSING
