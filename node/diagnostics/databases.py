"""Summarizes a cluster's databases from its nodes' status responses. Does no I/O."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from raftstorage.node.diagnostics.backups import is_usable_backup
from raftstorage.node.diagnostics.status import NodeStatus, cluster_time, find_current_reply, list_replies
from raftstorage.proto import admin_pb2 as pb
from raftstorage.proto.databases import DEFAULT_DATABASE
from raftstorage.proto.tids import tid_to_seconds


@dataclass(frozen=True, slots=True)
class DatabaseSummary:
    """One database of a cluster.

    Attributes:
        status: The database as the leader reports it or, without a leader, the node that has applied the most.
        clients: The largest number of clients on one node. A client connects to several nodes, so a sum would
            count it repeatedly.
        commit_age: Seconds since the last commit, or None if the database is empty.
        backup_age: The age in seconds of the most recent backup, or None if no backup is registered.
    """

    status: pb.DatabaseStatus
    clients: int
    commit_age: float | None
    backup_age: float | None

    @property
    def is_default(self) -> bool:
        return self.status.number == 0


def summarize_databases(statuses: Sequence[NodeStatus]) -> list[DatabaseSummary]:
    """Return the databases in responses to StatusRequest(databases=True)."""
    source = find_current_reply(statuses)
    clients: dict[str, int] = {}
    for reply in list_replies(statuses):
        for each in reply.databases:
            clients[each.id] = max(clients.get(each.id, 0), each.clients)
    return [_summarize(each, clients[each.id], cluster_time(source)) for each in source.databases]


def _summarize(database: pb.DatabaseStatus, clients: int, now: float) -> DatabaseSummary:
    backups = [
        subscriber.caught_up_at
        for subscriber in database.subscribers
        if is_usable_backup(subscriber, database.last_tid)
    ]
    return DatabaseSummary(
        database,
        clients,
        commit_age=max(0.0, now - tid_to_seconds(database.last_tid)) if any(database.last_tid) else None,
        backup_age=max(0.0, now - max(backups)) if backups else None,
    )


def hide_empty_default(databases: Sequence[DatabaseSummary]) -> list[DatabaseSummary]:
    """Return the rows of a table for people, which omits the default database while it is empty beside others."""
    is_alone = len(databases) == 1
    return [each for each in databases if is_alone or not each.is_default or any(each.status.last_tid)]


def has_names(databases: Sequence[DatabaseSummary]) -> bool:
    """Return whether a list of the databases is informative: whether any database has been given a name."""
    return any(each.status.name != DEFAULT_DATABASE for each in databases)
