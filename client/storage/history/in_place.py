"""The mark by which an undo recognizes an in-place restore.

A restore replaces the indexes of collections without touching the members that were created later. Its undo must
therefore revert the index records, and cannot recompute them from the members. The same is true for an undo of
that undo, so it gets the mark too.
"""

from __future__ import annotations

from collections.abc import Iterable

from raftstorage.client.cluster import Call, Cluster
from raftstorage.client.storage.errors import zodb_errors
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.tids import next_tid

#: The key in the extension of a marked transaction.
RESTORE_MARK = "raftstorage_in_place_restore"


def includes_restore(cluster: Cluster, tids: Iterable[bytes]) -> bool:
    """Return whether one of the transactions has the mark. No extension is unpickled."""
    with zodb_errors():
        last = cluster.read_point()
        for tid in (each for each in tids if len(each) == len(last) and each <= last):
            request = pb.TransactionLog(before=next_tid(tid), count=1, at_least=last)
            found = cluster.read(Call("transaction_log", request), last).headers.transactions
            if any(each.tid == tid and RESTORE_MARK.encode() in each.extension for each in found):
                return True
    return False
