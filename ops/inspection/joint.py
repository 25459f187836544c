"""Finds the other databases that took part in a database's transactions.

The parts of a joint commit have the same tid. So do a transaction and its restored copy, so the result is good for
a warning, and the operator decides which databases belong together.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from itertools import takewhile

from raftstorage.client.cluster import Call, Cluster
from raftstorage.client.errors import ClusterError
from raftstorage.client.storage.history.snapshot_reader import SnapshotReader
from raftstorage.client.zodb import POSException
from raftstorage.ops.connect.clusters import open_cluster
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.addresses import EMBEDDED_PREFIX, UNIX_PREFIX, join_database
from raftstorage.proto.tids import next_tid

#: The number of transactions in one request, and the number that `latest_tids` returns at most.
PAGE_SIZE, MAX_LATEST_TIDS = 100, 10_000


def latest_tids(cluster: Cluster, after: bytes) -> list[bytes]:
    """Return the tids of the latest transactions after the tid `after`."""
    found: list[bytes] = []
    before, last = b"", cluster.read_point()
    while True:
        page = _read_log(cluster, before, last)
        found += takewhile(lambda tid: tid > after, (each.tid for each in page.transactions))
        before = page.before
        if before <= after or len(found) >= MAX_LATEST_TIDS:
            return found


def describe_split_commits(changed: Collection[Cluster], tids: Iterable[bytes], advice: str) -> list[str]:
    """Return a warning for each readable database, other than the `changed` ones, that has one of the `tids`.

    In `advice`, {name} stands for the name of that database.
    """
    cluster, ordered = next(iter(changed)), sorted(set(tids))
    if not ordered or cluster.location.startswith((EMBEDDED_PREFIX, UNIX_PREFIX)):
        return []
    own_ids, nodes = {each.cluster_id for each in changed}, ",".join(cluster.addresses)
    call = Call("read_barrier", pb.ReadBarrier(all_databases=True))
    databases = cluster.read(call, leader_first=True).read_point.databases
    warnings = []
    for name, last in sorted(databases.items()) if len(databases) > len(changed) else ():
        if last < ordered[0]:
            continue
        try:
            with open_cluster(join_database(nodes, name), "raftstorage", cluster.wait_timeout) as other:
                shared = None if other.cluster_id in own_ids else _find_split(changed, other, ordered, last)
        except ClusterError as error:
            warnings.append(f"cannot check whether the database {name} took part in these transactions: {error}")
            continue
        if shared is not None:
            warnings.append(
                f"transaction {shared.hex()} is also in the database {name}, which stays as it is. Unless {name} "
                f"is only a copy, {advice.format(name=name)}"
            )
    return warnings


def _find_split(changed: Collection[Cluster], other: Cluster, ascending: list[bytes], last: bytes) -> bytes | None:
    """Return the latest of the tids that wrote to `other`, and also to one of the `changed` databases.

    A database in which a transaction has only checked its reads has that tid too, but nothing to undo.
    """
    for tid in _iter_shared(other, ascending.copy(), last):
        if _has_records(other, tid) and any(_has_records(each, tid) for each in changed):
            return tid
    return None


def _has_records(cluster: Cluster, tid: bytes) -> bool:
    try:
        return any(page.records for page in SnapshotReader(cluster, cluster.read_point()).iter_transaction(tid))
    except POSException.POSError:  # for example after a pack
        return True


def _iter_shared(cluster: Cluster, ascending: list[bytes], last: bytes) -> Iterator[bytes]:
    """Yield the tids that the database has, latest first. This consumes the list."""
    while ascending:
        page = _read_log(cluster, next_tid(ascending[-1]), last)
        listed, covered_from = {each.tid for each in page.transactions}, min(page.before, ascending[-1])
        while ascending and ascending[-1] >= covered_from:
            if (tid := ascending.pop()) in listed:
                yield tid


def _read_log(cluster: Cluster, before: bytes, at_least: bytes) -> pb.TransactionHeads:
    request = pb.TransactionLog(before=before, count=PAGE_SIZE, at_least=at_least)
    return cluster.read(Call("transaction_log", request), at_least).heads
