"""Lists the copies of removed data that the nodes know of, and that `raftstorage erase` does not touch."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from raftstorage.proto import admin_pb2 as pb
from raftstorage.proto.databases import format_names
from raftstorage.proto.settings.upkeep import TEST_RESTORE
from raftstorage.proto.sites import SITE_SUBSCRIBER_PREFIX

#: What follows the location in a backup's subscriber name: the directory of a named database, and the backup's id.
_SUBSCRIBER_SUFFIX = re.compile(r"(/databases/[0-9a-f]{32})? \S+$")
#: A subscriber name of this length has lost the beginning of its location.
MAX_SUBSCRIBER_CHARS = 100


class UntouchedCopy(NamedTuple):
    """`kind` is backup, image, test-restore, blob-store, site or upload. `note` says how long the data stays."""

    kind: str
    location: str
    note: str


def list_untouched_copies(
    statuses: Sequence[pb.StatusReply], reports: Sequence[pb.EraseReport]
) -> list[UntouchedCopy]:
    """Return each copy once. `statuses` must include the databases."""
    copies = [copy for status in statuses for copy in _list_known_copies(status)]
    if any(report.has_test_restore for report in reports):
        copies.append(UntouchedCopy("test-restore", "a node's test-restore/", "until it ends"))
    if names := sorted({name for report in reports for name in report.unfinished_uploads}):
        note = "uncommitted data stays until the cluster discards it, and you erase again"
        copies.append(UntouchedCopy("upload", format_names(names), note))
    return list(dict.fromkeys(copies))


def _list_known_copies(status: pb.StatusReply) -> Iterator[UntouchedCopy]:
    options = status.upkeep.settings.options
    if backup := options.get("backup", ""):
        keep = options.get("backup-keep", "")
        retention = f"until its retention of {keep} has passed" if keep else "for ever, since it has no retention"
        yield UntouchedCopy("backup", backup, f"{retention}. No prune deletes a dropped database")
        if "backup-image" in options:
            yield UntouchedCopy("image", backup, "base images have what the backup had when they were made")
    locations = [backup]
    for name in dict.fromkeys(each.name for database in status.databases for each in database.subscribers):
        if name.startswith(SITE_SUBSCRIBER_PREFIX):
            yield UntouchedCopy("site", name.removeprefix(SITE_SUBSCRIBER_PREFIX), "drop and erase there too")
            continue
        location = _SUBSCRIBER_SUFFIX.sub("", name)
        is_cut = len(name) >= MAX_SUBSCRIBER_CHARS
        if not any(each == location or (is_cut and each.endswith(location)) for each in locations):
            locations.append(location)
            yield UntouchedCopy("backup", location, "with its base images, until the retention of its own prunes")
    for site in sorted({database.followed.site for database in status.databases} - {""}):
        yield UntouchedCopy("site", site, "drop and erase there too")
    if TEST_RESTORE in status.installation.separate_jobs:
        yield UntouchedCopy("test-restore", "a job outside the nodes", "until it ends, if it is running")
    if status.HasField("offloading"):
        note = "offloaded blobs stay until two sweeps, by default 30 days apart, have found them unused"
        yield UntouchedCopy("blob-store", status.offloading.location or "the offloader's location", note)
