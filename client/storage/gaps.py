"""Gaps in copied history.

A transaction with the packed status comes from a source that lacks earlier revisions. The nodes refuse reads
inside a run of such transactions. A copy reports the end of each run, so that the next copy does not extend it.
"""

from __future__ import annotations

from raftstorage.proto import HISTORY_LEVEL
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.tids import Z64

from ..cluster import Call, Cluster

PACKED_STATUSES = ("p", b"p")


def read_latest_headers(cluster: Cluster, count: int) -> pb.TransactionHeads:
    """Return the metadata of up to `count` transactions, newest first."""
    if cluster.limits.level < HISTORY_LEVEL or (last := cluster.read_point()) == Z64:
        return pb.TransactionHeads()
    return cluster.read(Call("transaction_log", pb.TransactionLog(count=count, at_least=last)), last).heads


def find_unrecorded_gap(cluster: Cluster) -> bytes:
    """Return the last tid if it may be the end of a gap that a copy has not recorded, or else b""."""
    heads = read_latest_headers(cluster, 1)
    return next((each.tid for each in heads.transactions if each.status == b"p" and each.tid > heads.packed), b"")
