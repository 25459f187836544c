"""Reads the keep-garbage mark from a backup."""

from __future__ import annotations

from raftstorage.client.backup.archive import Archive
from raftstorage.client.backup.damage import report_damage
from raftstorage.client.backup.stores import BackupError, Unavailable
from raftstorage.client.cluster.calls.gc_marker import is_marked_root
from raftstorage.proto.tids import MAX_TID, Z64


def has_backup_mark(archive: Archive) -> bool:
    """Return whether the database had the mark at the end of the backup.

    That also holds for earlier points in time, because the databases that refer to it do not go back in time.
    """
    if archive.manifest.keeps_garbage is not None:
        return archive.manifest.keeps_garbage
    for part in sorted(archive.manifest.parts, key=lambda part: part.last, reverse=True):
        try:
            segment = archive.segment(part)
            if (root := segment.find(Z64, MAX_TID)) is not None:
                return is_marked_root(segment.load(root).data or b"")
        except Unavailable:
            raise
        except BackupError as error:  # a restore to an earlier time may not need this segment
            report_damage(error, "cannot read the keep-garbage mark, so it is assumed to be set")
            return True
    return False
