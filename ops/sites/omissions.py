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
from raftstorage.ops.output.errors import CommandError
from raftstorage.proto.databases import format_names
from raftstorage.proto.sites import BACKUP_PREFIX
from raftstorage.proto.tids import Z64

#: The seconds between two listings of the source's databases. A bucket bills each request.
CLUSTER_INTERVAL_SECONDS, BACKUP_INTERVAL_SECONDS = 10.0, 300.0
#: The pauses between the attempts to list a backup for a new site. A call to a cluster has its own retries.
RETRY_PAUSES_SECONDS = (0.5, 1.0)


class ListingFailed(CommandError):
    """It is unknown whether the source has other databases with data."""


def is_new_site(target: Cluster) -> bool:
    """Return whether the target has never replicated anything, so that a refusal stops no running copy."""
    role = admin.get_site_role(target)
    return not (role.caught_up_at or role.is_fenced) and target.read_point() == Z64


class OmissionWatcher:
    """Lists the databases that replication leaves out. `source` is a default database, or a backup's site name."""

    def __init__(self, source: Cluster | str) -> None:
        self._source = source
        self._omitted: list[str] = []
        self._listed_at = -math.inf

    def refuse_omission(self) -> None:
        """Raise CommandError if the source has other databases with data, or ListingFailed if that is unknown."""
        choices = (
            "Add --all (or serve --follow-all). For only the default database, append /1 to --cluster"
            if isinstance(self._source, str)
            else "Add --all (or serve --follow-all), or append /NAME to the source. /1 is the default database"
        )
        try:
            self._refresh_with_retries()
        except (BackupError, ClusterError) as error:
            raise ListingFailed(
                f"cannot start replication: no database is named, and the source's databases cannot be listed "
                f"({error}). Try again, or choose the databases. {choices}"
            ) from error
        refuse_omission("replication", self._omitted, choices)

    def describe_omitted(self) -> str:
        """Return the omitted databases for the site's status, or "". If a listing fails, the last one counts."""
        interval = BACKUP_INTERVAL_SECONDS if isinstance(self._source, str) else CLUSTER_INTERVAL_SECONDS
        if time.monotonic() - self._listed_at >= interval:
            with suppress(BackupError, ClusterError):  # the replicator reports a source that cannot be read
                self._refresh()
        return format_names(self._omitted) if self._omitted else ""

    def _refresh_with_retries(self) -> None:
        for pause in RETRY_PAUSES_SECONDS:
            with suppress(BackupError):
                return self._refresh()
            time.sleep(pause)
        return self._refresh()

    def _refresh(self) -> None:
        self._listed_at = time.monotonic()
        if isinstance(self._source, str):
            self._omitted = list_named_backups(open_store(self._source.removeprefix(BACKUP_PREFIX)))
        else:
            self._omitted = list_other_databases(self._source, local=True)
