"""`backup adopt`: lets a recovered cluster continue the backup of the cluster that it was recovered from."""

from __future__ import annotations

from dataclasses import replace

from raftstorage.client.backup.archive import Archive
from raftstorage.client.backup.locations import open_store
from raftstorage.client.backup.stores import BackupError
from raftstorage.client.cluster import Cluster
from raftstorage.client.cluster.calls.admin import list_subscriptions, report_refusal
from raftstorage.ops.admin.databases import list_names
from raftstorage.ops.backups.backup_set import BackupSet, is_backup_set
from raftstorage.ops.backups.source_site import check_ancestry, needs_adoption
from raftstorage.ops.backups.subscribers import BACKUP_ID_CHARACTERS
from raftstorage.ops.connect.ancestry import read_position
from raftstorage.ops.connect.clusters import open_cluster
from raftstorage.proto.addresses import is_embedded, join_database
from raftstorage.proto.storage_pb2 import Delay


def adopt_backups(location: str, addresses: str, timeout: float, *, dry_run: bool) -> tuple[list[str], list[str]]:
    """Record the cluster as the source of the backup at `location`, or of each backup of a set.

    Returns:
        The locations that needed this, and the errors of the named databases that cannot continue their backups.

    Raises:
        BackupError: There is no backup, or the database at `addresses` cannot continue it. Nothing was changed.
    """
    backups = BackupSet(open_store(location))
    root, problems = backups.archive(""), []
    if not root.manifest.number:
        raise BackupError(f"{location}: there is no backup")
    with open_cluster(addresses, "backup", timeout) as cluster:
        adopted = [root] if _adopt(root, cluster, dry_run=dry_run) else []
    has_named = is_backup_set(backups.store) and not is_embedded(addresses)
    for name in list_names(addresses, timeout)[1:] if has_named else ():
        with open_cluster(join_database(addresses, name), "backup", timeout) as cluster:
            try:
                if (archive := backups.find_database(cluster)) and _adopt(archive, cluster, dry_run=dry_run):
                    adopted.append(archive)
            except BackupError as error:
                problems.append(f"database {name}: {error}")
    return [each.store.name for each in adopted], problems


def _adopt(archive: Archive, cluster: Cluster, *, dry_run: bool) -> bool:
    """Return whether a backup needs the adoption. Raises the errors of `check_ancestry`."""
    check_ancestry(archive, cluster, read_position(cluster))
    is_needed = needs_adoption(archive.manifest, cluster)
    if dry_run:
        return is_needed
    if is_needed:  # each timeline numbers its own pack events, and has its own reports
        timeline_id, origin = cluster.timeline_id, cluster.site.origin
        archive.publish(lambda old: replace(old, timeline_id=timeline_id, origin=origin, packs=0, reported_at=0.0))
    # `status` would otherwise ask for the adoption until the next run, which may be a day later.
    backup_id = archive.manifest.backup[:BACKUP_ID_CHARACTERS]
    for each in list_subscriptions(cluster):
        if each.refusal == Delay.NEEDS_ADOPTION and each.name.endswith(backup_id):
            report_refusal(cluster, each.name, Delay.NONE)
    return is_needed
