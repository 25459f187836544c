"""Reports a test restore, and the backup's base image, to the subscription of the backup that was tested."""

from __future__ import annotations

from contextlib import suppress

from raftstorage.client.backup.archive import Archive
from raftstorage.client.backup.set_index import get_set_id
from raftstorage.client.backup.stores import BackupError, Store
from raftstorage.client.cluster.calls.admin import list_subscriptions, report_test_restore
from raftstorage.ops.backups.images import read_image
from raftstorage.ops.backups.subscribers import BACKUP_ID_CHARACTERS, name_subscriber
from raftstorage.ops.connect.clusters import open_cluster
from raftstorage.proto.settings.upkeep import MAX_REPORT_CHARS


def record_test_restore(
    store: Store, backup: str, addresses: str, wait_timeout: float, seconds: float, problem: str = ""
) -> None:
    """Report a test restore of the backup with the id `backup`, which was in `store` when the test began.

    `backup` is empty if the test could not read a manifest. Its failure then counts for the backup that the
    cluster expects there. Raises SubscriptionRefused if the cluster does not know the backup.
    """
    name = name_subscriber(store, backup)
    with open_cluster(addresses, "backup", wait_timeout) as cluster:
        if not backup:
            location = name[:-BACKUP_ID_CHARACTERS]
            known = [each for each in list_subscriptions(cluster) if each.name[:-BACKUP_ID_CHARACTERS] == location]
            name = max(known, key=lambda each: each.reported_at).name if known else name
        report_test_restore(cluster, name, seconds, problem, image_time=_read_image_time(store))


def record_image(store: Store, addresses: str, wait_timeout: float, problem: str) -> None:
    """Add the image that the backup has now to its test's report. `problem` says why the test saved none."""
    name = name_subscriber(store, Archive(store).manifest.backup)
    with open_cluster(addresses, "backup", wait_timeout) as cluster:
        for each in list_subscriptions(cluster):
            if each.name == name and each.tested_at:
                report_test_restore(
                    cluster,
                    name,
                    each.test_restore_seconds,
                    each.test_restore_problem,
                    image_time=_read_image_time(store),
                    image_problem=problem[:MAX_REPORT_CHARS],
                )


def _read_image_time(store: Store) -> float:
    """Return when the image was saved, or 0.0 without a readable one. A named database has no image of its own."""
    with suppress(BackupError):
        if not get_set_id(store) and (image := read_image(store)):
            return image.time
    return 0.0
