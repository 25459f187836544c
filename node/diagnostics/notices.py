"""Lists the notices of `status`: advice that does not affect the cluster's health. Does no I/O."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from raftstorage.node.diagnostics.backups import is_subscriber_overdue, is_usable_backup
from raftstorage.node.diagnostics.installation import Adviser
from raftstorage.node.diagnostics.problems import CORRUPTION_PAGE
from raftstorage.node.diagnostics.refusals import list_databases
from raftstorage.node.diagnostics.status import (
    MAX_LOCK_HOLD_SECONDS,
    NodeStatus,
    cluster_time,
    describe_blocking_commit,
    describe_client,
    find_leader_reply,
    list_blocking_commits,
    list_replies,
    list_voters,
)
from raftstorage.node.diagnostics.upkeep import list_upkeep_notices
from raftstorage.proto.databases import DEFAULT_DATABASE, format_names, is_default_name
from raftstorage.proto.util.text import format_count, format_duration, format_size

#: A disk is low on space below this multiple of its reserve. Packs and the alert use the same limit.
LOW_SPACE_RESERVES = 2
#: How long a finished repair of corrupt data remains a notice.
REPAIR_NOTICE_SECONDS = 7 * 86400


def list_notices(statuses: Sequence[NodeStatus]) -> list[str]:
    return [
        *_describe_plaintext(statuses),
        *_describe_low_disks(statuses),
        *_describe_two_voters(statuses),
        *_describe_repairs(statuses),
        *_describe_blocking_commits(statuses),
        *_describe_late_backups(statuses),
        *list_upkeep_notices(statuses),
    ]


def _describe_plaintext(statuses: Sequence[NodeStatus]) -> Iterator[str]:
    if node_ids := [str(reply.node_id) for reply in list_replies(statuses) if reply.HasField("plaintext")]:
        yield (
            f"anyone can still connect without TLS, and has full access (node {', '.join(node_ids)}). When all "
            "clients use TLS, remove --insecure, or set insecure=false in the chart"
        )


def _describe_blocking_commits(statuses: Sequence[NodeStatus]) -> Iterator[str]:
    """Describe long waits for a commit. The leader ends a merge lock that stalls, so no operator has to act."""
    leader = find_leader_reply(statuses)
    for database, commit in () if leader is None else list_blocking_commits(leader):
        if commit.wait_seconds > MAX_LOCK_HOLD_SECONDS:
            where = "" if is_default_name(database) else f"database {database}: "
            yield (
                f"{where}{describe_client(commit.client)} {describe_blocking_commit(commit)}. The wait ends "
                "with that commit"
            )


def _describe_late_backups(statuses: Sequence[NodeStatus]) -> Iterator[str]:
    """Describe the backups that lack commits for much longer than usual, until a finding reports them."""
    if (leader := find_leader_reply(statuses)) is None:
        return
    now, ages = cluster_time(leader), dict[str, float]()
    for database in list_databases(leader):
        for subscriber in database.subscribers:
            lacks_commits = subscriber.tid < database.last_tid and not database.filled_to
            is_late = 0 < subscriber.late_at < now and not is_subscriber_overdue(subscriber, now)
            if lacks_commits and is_late and is_usable_backup(subscriber, database.last_tid):
                ages[database.name or DEFAULT_DATABASE] = now - subscriber.caught_up_at
    if ages:
        yield (
            f"a backup of {format_names(sorted(ages))} lacks the commits of the last "
            f"{format_duration(max(ages.values()))}. Its job may be busy with older files, or may hang: "
            "check its log"
        )


def _describe_repairs(statuses: Sequence[NodeStatus]) -> Iterator[str]:
    for reply in list_replies(statuses):
        repairs = reply.integrity.repairs
        if repairs and (age := max(0.0, reply.clock - repairs[-1])) < REPAIR_NOTICE_SECONDS:
            yield (
                f"node {reply.node_id} repaired corrupt data {format_duration(age)} ago "
                f"({format_count(len(repairs), 'repair')} in 30 days). Check its kernel log, because its disk "
                f"may be failing ({CORRUPTION_PAGE})"
            )


def _describe_low_disks(statuses: Sequence[NodeStatus]) -> Iterator[str]:
    """Describe each disk that approaches its reserve. Below the reserve, the node reports a problem instead."""
    for reply in list_replies(statuses):
        free, reserve = reply.disk_free_bytes, reply.disk_reserve_bytes
        if reserve <= free < LOW_SPACE_RESERVES * reserve:
            yield (  # Users' monitors search for the first three words.
                f"low disk space on node {reply.node_id}: {format_size(free)} free, and it accepts no writes "
                f"below {format_size(reserve)}. Free up space, or enlarge the disk"
            )


def _describe_two_voters(statuses: Sequence[NodeStatus]) -> Iterator[str]:
    """Describe a cluster of two voters. It stays healthy, because growth from one node passes through two."""
    leader = find_leader_reply(statuses)
    if leader is not None and len(list_voters(leader)) == 2:
        advice = Adviser.from_statuses(statuses).choose(
            "Add a third voter (docs/operations/membership.md, Add a node)",
            chart="Set the value replicaCount to 3, and check that all its pods have joined",
        )
        yield f"the cluster has only two voters, so commits stop if either fails. {advice}"
