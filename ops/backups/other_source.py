"""Keeps a clone of a cluster from taking over the original's continuous backup.

Until either side commits, the backup is an earlier state of both, so its history cannot tell them apart. But an
idle continuous backup refreshes its manifest every minute, and records there the latest report that its cluster
has acknowledged. If this cluster lacks that report, another copy of the cluster must have received it.
"""

from __future__ import annotations

from contextlib import suppress

from raftstorage.client.backup.archive import Archive
from raftstorage.client.backup.stores import Unavailable
from raftstorage.client.cluster import Cluster
from raftstorage.client.cluster.calls.admin import (
    Subscription,
    get_clock_and_site_role,
    list_subscriptions,
    report_refusal,
)
from raftstorage.client.errors import ClusterError
from raftstorage.ops.backups.subscribers import BACKUP_ID_CHARACTERS
from raftstorage.proto.delays import explain_delay
from raftstorage.proto.storage_pb2 import Delay

#: A backup with a longer interval counts as scheduled. The original's and the clone's runs then start together, so
#: waiting for the other copy would stop the original's backup as often as the clone's.
MAX_CONTINUOUS_INTERVAL_SECONDS = 60
#: The other copy counts as gone when its last refresh is older than the second value. The first value allows for a
#: clock that is behind. Together, they keep every wait below five minutes.
MIN_REFRESH_AGE_SECONDS, MAX_REFRESH_AGE_SECONDS = -30.0, 240.0
#: After a failover, a newer report can have an earlier time, because the new leader's clock may be behind.
MAX_CLOCK_STEP_SECONDS = 1.0


class OtherSource(Unavailable):
    """Another copy of the cluster is writing the backup."""


def require_only_source(archive: Archive, cluster: Cluster) -> None:
    """Raise OtherSource, and report that to the cluster, while another copy of it keeps the backup current."""
    if _find_overtaken_report(archive, cluster) is None:
        return
    archive.poll()  # a waiting job must see the other copy's next refresh
    report = _find_overtaken_report(archive, cluster)
    age = get_clock_and_site_role(cluster)[0] - archive.manifest.database_time
    if report is None or not MIN_REFRESH_AGE_SECONDS < age < MAX_REFRESH_AGE_SECONDS:
        return
    if report.refusal != Delay.OTHER_SOURCE:
        with suppress(ClusterError):
            report_refusal(cluster, report.name, Delay.OTHER_SOURCE)
    reason, advice = explain_delay(Delay(cause=Delay.OTHER_SOURCE))
    raise OtherSource(f"cannot continue the backup in {archive.store.name} yet, because {reason}: {advice}")


def _find_overtaken_report(archive: Archive, cluster: Cluster) -> Subscription | None:
    """Return a continuous backup's latest report to this cluster, if its manifest records a later report."""
    manifest = archive.manifest
    if manifest.timeline_id != cluster.timeline_id:  # another site, which has its own reports, wrote the manifest
        return None
    # One backup has several names if its jobs reach it by different paths.
    suffix = f" {manifest.backup[:BACKUP_ID_CHARACTERS]}"
    reports = [each for each in list_subscriptions(cluster) if each.name.endswith(suffix)]
    if not any(0 < each.interval <= MAX_CONTINUOUS_INTERVAL_SECONDS for each in reports):
        return None
    latest = max(reports, key=lambda each: each.reported_at)
    return latest if manifest.reported_at > latest.reported_at + MAX_CLOCK_STEP_SECONDS else None
