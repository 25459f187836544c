"""Pairs each database of a source site with its replica at a secondary site.

Each site gives a database its own id, and a name can change. Databases are therefore paired by the timeline ids
and epochs that all sites of a database share, and by name only while the replica is still empty.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractContextManager
from typing import NamedTuple

from raftstorage.client.backup.locations import open_store
from raftstorage.client.backup.stores import Unavailable
from raftstorage.client.cluster import Cluster
from raftstorage.client.errors import NoSuchDatabase
from raftstorage.ops.backups.backup_set import BackupSet
from raftstorage.ops.backups.cluster_catalog import is_following, list_whole_cluster
from raftstorage.ops.connect.ancestry import read_position, timeline_ids
from raftstorage.proto.addresses import join_database
from raftstorage.proto.sites import BACKUP_PREFIX, has_unfenced_source, is_backup
from raftstorage.proto.tids import Z64
from raftstorage.proto.transport.channels import CommandAccess


class SiteDatabase(NamedTuple):
    """One database of a cluster or of a backup set.

    Attributes:
        id: The database's id at its site, or "" for the default database.
        name: Its name.
        location: Its addresses with /NAME, or the location of its backup with BACKUP_PREFIX.
        is_empty: Whether it has no transaction.
        is_following: Whether it replicates from another site.
        is_fenced: Whether another site has taken over from it.
        has_unfenced_source: Whether it was promoted by force, and its old primary is not fenced yet.
    """

    id: str
    name: str
    location: str
    is_empty: bool = False
    is_following: bool = False
    is_fenced: bool = False
    has_unfenced_source: bool = False

    @property
    def accepts_writes(self) -> bool:
        return not (self.is_following or self.is_fenced)


class SiteCatalog:
    """Lists the databases of a site. Methods raise ClusterError or BackupError if the site cannot be read.

    Args:
        site: The addresses of some nodes, or BACKUP_PREFIX and the location of a backup set.
        connect: Opens the database at the given addresses.
        timeout: Seconds to wait for a leader.
        access: The credentials that `connect` uses.
    """

    def __init__(
        self,
        site: str,
        connect: Callable[[str], AbstractContextManager[Cluster]],
        timeout: float,
        access: CommandAccess = None,
    ) -> None:
        self.site = site
        self._connect = connect
        self._timeout = timeout
        self._access = access

    def list_databases(self) -> list[SiteDatabase]:
        """Return the databases, the default one first."""
        if is_backup(self.site):
            return self._list_backups()
        with self._connect(self.site) as default:
            statuses = list_whole_cluster(default, self._timeout, self._access)
        return [
            SiteDatabase(
                each.id if each.number else "",
                each.name,
                join_database(self.site, each.name if each.number else ""),
                each.last_tid == Z64,
                is_following(each),
                each.followed.is_fenced,
                has_unfenced_source(each.followed),
            )
            for each in statuses
        ]

    def _open_backups(self) -> BackupSet:
        return BackupSet(open_store(self.site.removeprefix(BACKUP_PREFIX)))

    def _list_backups(self) -> list[SiteDatabase]:
        backups = self._open_backups()
        cut = backups.latest_cut()
        if cut is None and not backups.archive("").manifest.number:
            raise Unavailable(f"no backup found at {backups.store.name}")
        names = cut.names if cut else {}
        # A database that no cut has yet must be replicated too, or a promotion would lose it.
        for each in backups.added_since(cut) if cut else backups.members():
            if each.name != each.id:  # until a cut shows which database has a name, the later one uses its id
                names[each.id] = each.id if each.name in names.values() else each.name
        return [SiteDatabase(key, name, BACKUP_PREFIX + backups.location(key)) for key, name in names.items()]

    def read_timelines(self, database: SiteDatabase) -> tuple[set[str | bytes], bool]:
        """Return a named database's timeline and epoch ids, and whether it has ever had a replication source."""
        if is_backup(self.site):
            manifest = self._open_backups().checked_archive(database.id).manifest
            return manifest.recorded.epoch_ids | ({manifest.timeline_id, manifest.origin} - {""}), False
        with self._connect(database.location) as cluster:
            if cluster.database_id != database.id:
                raise NoSuchDatabase(f"the database {database.location} was replaced while it was being read")
            return read_position(cluster).epoch_ids | timeline_ids(cluster), bool(cluster.site.lineage.origin)


def pair_databases(
    source: SiteCatalog, sources: Iterable[SiteDatabase], target: SiteCatalog, targets: Sequence[SiteDatabase]
) -> dict[str, SiteDatabase]:
    """Return the replica among `targets` of each of `sources` that has one, by the id of the source database."""
    timelines = {each.id: target.read_timelines(each) for each in targets if each.id}
    pairs = {}
    for database in sources:
        if not database.id:
            found = [each for each in targets if not each.id]
        else:
            ids, _ = source.read_timelines(database)
            named = sorted((each for each in targets if each.id), key=lambda each: each.name != database.name)
            found = [each for each in named if timelines[each.id][0] & ids] or [
                each
                for each in named
                if each.name == database.name and each.is_empty and not timelines[each.id][1]
            ]
        if found:
            pairs[database.id] = found[0]
    return pairs
