"""Applies the rule of `connect.other_databases` to a secondary site whose replicator names no database."""

from __future__ import annotations

import math
import time
from contextlib import suppress

from raftstorage.client.backup.locations import open_store
from raftstorage.client.backup.stores import BackupError
from raftstorage.client.cluster import Cluster
from raftstorage.client.cluster.calls import admin
from raftstorage.client.errors import ClusterError
from raftstorage.ops.backups.backup_set import list_named_backups
from raftstorage.ops.connect.other_databases import list_other_databases, refuse_omission
from raftstorage.proto.databases import format_names
from raftstorage.proto.sites import BACKUP_PREFIX
from raftstorage.proto.tids import Z64

#: The seconds between two listings of the source's databases. A bucket bills each request.
CLUSTER_INTERVAL_SECONDS, BACKUP_INTERVAL_SECONDS = 10.0, 300.0


def is_new_site(target: Cluster) -> bool:
    """Return whether the target has never replicated anything, so that a refusal stops no running copy."""
    role = admin.get_site_role(target)
    return not (role.complete or role.stopped) and target.read_point() == Z64


class OmissionWatcher:
    """Lists the databases that replication leaves out. `source` is a default database, or a backup's site name."""

    def __init__(self, source: Cluster | str) -> None:
        self._source = source
        self._omitted: list[str] = []
        self._listed_at = -math.inf

    def refuse_omission(self) -> None:
        """Raise CommandError if the source has other databases with data."""
        choices = (
            "Add --all (or serve --follow-all). For only the default database, append /1 to --cluster"
            if isinstance(self._source, str)
            else "Add --all (or serve --follow-all), or append /NAME to the source. /1 is the default database"
        )
        refuse_omission("replication", self._list_omitted(), choices)

    def describe_omitted(self) -> str:
        """Return the omitted databases for the site's status, or ""."""
        omitted = self._list_omitted()
        return format_names(omitted) if omitted else ""

    def _list_omitted(self) -> list[str]:
        source = self._source
        interval = BACKUP_INTERVAL_SECONDS if isinstance(source, str) else CLUSTER_INTERVAL_SECONDS
        if time.monotonic() - self._listed_at >= interval:
            self._listed_at = time.monotonic()
            with suppress(BackupError, ClusterError):  # the replicator reports a source that cannot be read
                if isinstance(source, str):
                    self._omitted = list_named_backups(open_store(source.removeprefix(BACKUP_PREFIX)))
                else:
                    self._omitted = list_other_databases(source, local=True)
        return self._omitted
