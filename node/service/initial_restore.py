"""Keeps clients out of a new cluster until its initial restore is complete, if the node has --await-restore.

An application that opened an empty database would create a root object there, and the restore would then be
refused. A backup would save an incomplete state. The catalog records the progress of the restore, so the option
has no effect on a cluster that has been restored, or that got its data in another way.
"""

from __future__ import annotations

from raftstorage.node.engine.databases import Databases
from raftstorage.node.rpc.auth import Caller
from raftstorage.node.service.validation import SessionLimits
from raftstorage.node.transactions.errors import busy
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.tids import Z64

#: The names of the clients that take part in a restore. The offloader frees space for a database with many blobs.
RESTORE_CLIENTS = ("restore", "blobs offload")


def awaits_restore(databases: Databases, limits: SessionLimits) -> bool:
    """Return whether this node refuses all clients other than the initial restore."""
    if not limits.await_restore:
        return False
    if databases.catalog.initial_restore == pb.RESTORE_NOT_STARTED:
        # copy atomically: the metrics call this function in the HTTP thread
        return all(each.last_tid == Z64 for each in list(databases.engines.values()))
    return databases.catalog.initial_restore == pb.RESTORE_STARTED


def check_initial_restore(
    databases: Databases, limits: SessionLimits, caller: Caller, hello: pb.Hello
) -> pb.Failure | None:
    """Return a failure if a client must wait for the initial restore. Clients of all releases retry after it."""
    is_started = databases.catalog.initial_restore == pb.RESTORE_STARTED
    is_restore = is_started and hello.name in RESTORE_CLIENTS and not caller.is_scoped
    if is_restore or not awaits_restore(databases, limits):
        return None
    return busy(
        "the cluster accepts no clients until it has been restored from a backup. Wait until `raftstorage restore "
        "--initial` has completed, or start the nodes without --await-restore"
    )
