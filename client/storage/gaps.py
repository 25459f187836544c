"""Gaps in copied history.

A transaction with the packed status comes from a source that lacks earlier revisions. The database is therefore
packed to the end of each run of such transactions, so that nobody reads a state that never existed.
"""

from __future__ import annotations

import logging

from raftstorage.proto import HISTORY_LEVEL
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.tids import Z64, format_tid_time

from ..cluster import Call, Cluster

log = logging.getLogger(__name__)

PACKED_STATUSES = ("p", b"p")


def read_latest_headers(cluster: Cluster, count: int) -> pb.TransactionHeads:
    """Return the metadata of up to `count` transactions, newest first."""
    if cluster.limits.level < HISTORY_LEVEL or (last := cluster.read_point()) == Z64:
        return pb.TransactionHeads()
    return cluster.read(Call("transaction_log", pb.TransactionLog(count=count, at_least=last)), last).heads


def find_unrecorded_gap(cluster: Cluster) -> bytes:
    """Return the last tid if a copy has stopped at a packed transaction without recording the gap, or else b""."""
    heads = read_latest_headers(cluster, 1)
    return next((each.tid for each in heads.transactions if each.status == b"p" and each.tid > heads.packed), b"")


def warn_before_gap(cluster: Cluster) -> None:
    """Warn if the database has history that a gap after its last transaction will remove."""
    for last in read_latest_headers(cluster, 1).transactions:
        if last.status != b"p":
            log.warning(
                "warning: the copied data lacks some history after %s. The target %s will be packed to the end "
                "of that gap, which also removes its history before the gap",
                format_tid_time(last.tid),
                cluster.location,
            )
