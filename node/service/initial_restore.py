"""Keeps clients out of a new cluster until its initial restore is complete, if the node has --await-restore.

An application that opened an empty database would create a root object there, and the restore would then be
refused. A backup would save an incomplete state. The catalog records the progress of the restore, so a cluster
that has been restored lets clients in. So does a cluster with other data, but it reports the restore as refused.
"""

from __future__ import annotations

from raftstorage.node.engine.databases import Databases
from raftstorage.node.options import NodeOptions
from raftstorage.node.rpc.auth import Caller
from raftstorage.node.service.settings import ServiceSettings
from raftstorage.node.transactions.errors import busy
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.initial_restore import REQUEST_ID_PREFIX, derive_request_id
from raftstorage.proto.tids import Z64

#: The names of the clients that take part in a restore. The offloader frees space for a database with many blobs.
RESTORE_CLIENTS = ("restore", "blobs offload")
AWAITS_RESTORE_MESSAGE = (
    "the cluster accepts no clients until it has been restored from a backup. Wait until `raftstorage restore "
    "--initial` has completed, or start the nodes without --await-restore"
)


def awaits_restore(databases: Databases, limits: ServiceSettings | NodeOptions) -> bool:
    """Return whether this node refuses all clients other than the initial restore."""
    if not limits.await_restore:
        return False
    if databases.catalog.initial_restore == pb.RESTORE_NOT_STARTED:
        # copy atomically: the metrics call this function in the HTTP thread
        return all(each.last_tid == Z64 for each in list(databases.engines.values()))
    return databases.catalog.initial_restore == pb.RESTORE_STARTED


def find_restore_refusal(databases: Databases, limits: ServiceSettings | NodeOptions) -> str:
    """Return why the cluster cannot have the restore that this node awaits, or "" unless that is certain."""
    catalog, source = databases.catalog, limits.restore_source
    if not limits.await_restore or awaits_restore(databases, limits):
        return ""
    if catalog.initial_restore == pb.RESTORE_NOT_STARTED:
        return "the cluster already has other data"
    if not source or catalog.is_repeated(derive_request_id(source)):
        return ""
    # A restore may have left no record of its source. It still cannot have come from the cluster's own backup,
    # which a subscriber's name shows. A directory proves nothing, because it may be another volume's mount point.
    location = source.partition(" ")[0].rstrip("/")
    subscribers = list(databases.default.subscriptions.by_name.values())
    is_own = "://" in location and any(
        each.name.rpartition(" ")[0].rstrip("/") == location and any(each.tid) for each in subscribers
    )
    if is_own or catalog.has_request_with_prefix(REQUEST_ID_PREFIX):
        return "the cluster already has the data of another restore"
    return ""


def check_initial_restore(
    databases: Databases, limits: ServiceSettings, caller: Caller, hello: pb.Hello
) -> pb.Failure | None:
    """Return a failure if a client must wait for the initial restore. Clients of all releases retry after it."""
    is_started = databases.catalog.initial_restore == pb.RESTORE_STARTED
    is_restore = is_started and hello.name in RESTORE_CLIENTS and not caller.has_scoped_writes
    if is_restore or not awaits_restore(databases, limits):
        return None
    return busy(AWAITS_RESTORE_MESSAGE)
