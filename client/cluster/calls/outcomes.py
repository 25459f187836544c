"""Decides whether the refusal of a commit that was sent again proves that the first attempt has failed."""

from __future__ import annotations

from raftstorage.client.cluster.cluster import Cluster
from raftstorage.client.errors import ClusterError, CommitOutcomeUnknown
from raftstorage.client.routing.payload import get_message
from raftstorage.client.routing.retry import Call
from raftstorage.proto import storage_pb2 as pb


def require_remembered(cluster: Cluster, unknown: CommitOutcomeUnknown) -> None:
    """Raise CommitOutcomeUnknown if the transaction's id may have expired. It would then conflict with itself."""
    first = unknown._participants[0] if unknown._participants else None
    cluster, body = (first.cluster, first.body) if first else (cluster, unknown.body)
    snapshot = pb.Transaction.FromString(get_message(body)).snapshot
    try:
        reply = cluster.read(Call("size", pb.Size()), cluster.read_point(), leader_first=True).size
        if reply.ids_expired_until <= snapshot:
            return
        problem = "the cluster no longer remembers commits of that time. Check whether the data has its changes"
    except ClusterError as error:
        problem = str(error)
    again = CommitOutcomeUnknown(f"cannot find out whether the commit has succeeded: {problem}")
    vars(again).update(vars(unknown))
    raise again
