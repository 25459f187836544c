"""`restore --initial`: the restore with which a cluster starts if its nodes have --await-restore."""

from __future__ import annotations

from raftstorage.client.cluster.catalog import Catalog
from raftstorage.ops.output.errors import CommandError
from raftstorage.proto import storage_pb2 as pb


def begin_initial_restore(catalog: Catalog) -> bool:
    """Record that the restore has started. Return False if it is already complete, and must not be repeated."""
    found = catalog.list()
    if found.initial_restore == pb.RESTORE_COMPLETE:
        return False
    if not found.awaits_restore:
        raise CommandError(
            "cannot run the initial restore: the cluster has other data, or its nodes do not have "
            "--await-restore. Nothing was changed. Restore into a new cluster, or use --in-place"
        )
    return catalog.advance_initial_restore(pb.RESTORE_STARTED).initial_restore == pb.RESTORE_STARTED


def complete_initial_restore(catalog: Catalog) -> None:
    """Record that all databases are restored, which lets clients in."""
    catalog.advance_initial_restore(pb.RESTORE_COMPLETE)
