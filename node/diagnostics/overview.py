"""Builds the formatted cluster overview that `raftstorage top` and the web console display. Does no I/O."""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from operator import itemgetter
from typing import NamedTuple

from raftstorage.node.diagnostics.databases import DatabaseSummary, hide_empty_default, summarize_databases
from raftstorage.node.diagnostics.finding import Finding
from raftstorage.node.diagnostics.findings import Health, assess_health, diagnose
from raftstorage.node.diagnostics.lag import measure_lag
from raftstorage.node.diagnostics.notices import list_notices
from raftstorage.node.diagnostics.refusals import list_databases
from raftstorage.node.diagnostics.status import (
    SHORT_ID_LENGTH,
    NodeStatus,
    cluster_time,
    find_common_timeline,
    find_current_reply,
    find_leader_reply,
    has_quorum,
    list_replies,
)
from raftstorage.node.diagnostics.subscribers import SubscriberSummary, summarize_subscribers
from raftstorage.proto import admin_pb2 as pb
from raftstorage.proto.util.text import format_duration, format_size

#: Rates are averaged over a window of this many seconds.
RATE_WINDOW_SECONDS = 5
#: Identical events that different nodes report within this many seconds are merged into one.
EVENT_MERGE_SECONDS = 30.0
MAX_EVENTS = 100
#: A smaller difference between a node's clock and the local clock is attributed to response latency.
CLOCK_TOLERANCE_SECONDS = 2.5
#: Names of the latencies in `Activity`. COMMIT and LOAD measure a client request from arrival to response, and
#: SYNC measures one write to the log.
COMMIT, LOAD, SYNC = "commit", "load", "sync"
#: The placeholder for a value that is unknown or does not apply.
NO_VALUE = "–"  # noqa: RUF001 - a dash as wide as a digit
#: Replaces an address that the web console must not show, because it has no login.
HIDDEN_ADDRESS = "see raftstorage status"


class Column(NamedTuple):
    """A column of the node table. `unit` is empty if the cells hold text, or numbers that include their unit."""

    name: str
    unit: str = ""
    is_number: bool = True


COLUMNS = (
    Column("node", is_number=False),
    Column("address", is_number=False),
    Column("role", is_number=False),
    Column("behind", "s"),
    Column("behind", "entries"),
    Column("loads", "/s"),
    Column("load", "ms"),
    Column("sync", "ms"),
    Column("clients"),
    Column("free", "GiB"),
    Column("up"),
    Column("version"),
)
DATABASE_COLUMNS = (
    Column("database", is_number=False),
    Column("objects"),
    Column("size"),
    Column("quota"),
    Column("last commit"),
    Column("clients"),
    Column("backup age"),
)
JOB_COLUMNS = tuple(
    Column(name, is_number=False) for name in ("job", "state", "last success", "next run", "last error")
)
BACKUP_COLUMNS = tuple(Column(name, is_number=False) for name in ("backup", "age", "test restore", "base image"))


@dataclass(frozen=True, slots=True)
class Statistic:
    """A cluster-wide statistic, such as the commit rate."""

    name: str
    value: str
    unit: str


@dataclass(frozen=True, slots=True)
class Row:
    """One node's row in the table. `state` is "leader", "away" (the node is unreachable) or empty."""

    cells: list[str]
    state: str = ""


@dataclass(frozen=True, slots=True)
class Event:
    """An entry in the event list.

    `age` is in seconds, and `ago` is the same value formatted. `time` is in UTC, as in the logs. `by` lists the
    ids of the nodes that reported the event.
    """

    age: float
    ago: str
    time: str
    kind: str
    text: str
    by: list[int]


@dataclass(frozen=True, slots=True)
class Overview:
    """All that a console displays. `events` is newest first.

    `commits` has a count per second, oldest first, or None for a second that no node has seen.
    """

    health: Health
    title: str
    time: str
    findings: list[Finding]
    figures: list[Statistic]
    rows: list[Row]
    events: list[Event]
    commits: list[int | None]
    #: The first characters of the cluster id. Empty if no node responds.
    cluster: str = ""
    columns: tuple[Column, ...] = COLUMNS
    #: The cells of each database that the caller may read.
    databases: Sequence[list[str]] = ()
    database_columns: tuple[Column, ...] = DATABASE_COLUMNS
    #: The cells of each upkeep job.
    jobs: Sequence[list[str]] = ()
    job_columns: tuple[Column, ...] = JOB_COLUMNS
    notices: Sequence[str] = ()
    #: The timeline id, as `raftstorage status` shows it. Empty unless the nodes agree on it.
    timeline: str = ""
    #: The cells of each backup.
    backups: Sequence[list[str]] = ()
    backup_columns: tuple[Column, ...] = BACKUP_COLUMNS


def build_overview(statuses: Sequence[NodeStatus], now: float) -> Overview:
    """Build the overview from responses to StatusRequest(activity=True). `now` is the local Unix time."""
    statuses = _drop_repeated(statuses)
    leader, replies = find_leader_reply(statuses), list_replies(statuses)
    commits = _merge_commits(sorted(replies, key=lambda reply: reply is not leader))
    ids = {peer.address: peer.node_id for reply in replies for peer in reply.peers}

    def node_id(status: NodeStatus) -> int:
        return status.reply.node_id if status.reply is not None else status.node_id or ids.get(status.address, 0)

    return Overview(
        health=assess_health(statuses),
        title=_describe_leadership(statuses),
        time=_format_clock(now),
        findings=diagnose(statuses),
        figures=list(_build_statistics(replies, leader, commits)),
        rows=[_build_row(node_id(status), status, leader) for status in sorted(statuses, key=node_id)],
        events=_merge_events(statuses, now),
        commits=commits,
        cluster=(leader or replies[0]).cluster_id[:SHORT_ID_LENGTH] if replies else "",
        databases=[format_database(each) for each in hide_empty_default(summarize_databases(statuses))],
        backups=_format_backups(find_current_reply(statuses)),
        jobs=format_jobs(statuses),
        notices=list_notices(statuses),
        timeline=find_common_timeline(statuses),
    )


def _drop_repeated(statuses: Sequence[NodeStatus]) -> list[NodeStatus]:
    """Keep one response of each node. A replacement also responds for the member whose address it has taken."""
    unique = {(each.address, each.reply.node_id): each for each in reversed(statuses) if each.reply is not None}
    return [each for each in statuses if each.reply is None or unique[each.address, each.reply.node_id] is each]


def _describe_leadership(statuses: Sequence[NodeStatus]) -> str:
    """Name the leader, even if only its followers have responded so far."""
    if (leader := find_leader_reply(statuses)) is not None:
        return f"node {leader.node_id} leads, term {leader.term}"
    if not has_quorum(statuses):
        return "no leader"
    follower = max(list_replies(statuses), key=lambda reply: reply.term)
    return f"node {follower.leader_id} leads, term {follower.term}"


def _format_backups(source: pb.StatusReply) -> list[list[str]]:
    """Return the cells of each backup, in the order of BACKUP_COLUMNS."""
    summaries = summarize_subscribers(list_databases(source))
    return [_format_backup(each, cluster_time(source)) for each in summaries if not each.is_site]


def _format_backup(backup: SubscriberSummary, now: float) -> list[str]:
    subscriber = backup.merge()
    age = format_duration(now - subscriber.caught_up_at) if backup.has_state else "initial copy started"
    outcome = (
        "failed" if subscriber.test_restore_problem else f"took {format_duration(subscriber.test_restore_seconds)}"
    )
    return [
        subscriber.name or HIDDEN_ADDRESS,
        "missing" if subscriber.missing else age,
        f"{format_duration(now - subscriber.tested_at)} ago, {outcome}" if subscriber.tested_at else "never",
        f"{format_duration(now - subscriber.image_time)} ago" if subscriber.image_time else NO_VALUE,
    ]


def _merge_commits(replies: Sequence[pb.StatusReply]) -> list[int | None]:
    """Return each second's count from the first of these nodes that knows it, or None if none does."""
    merged: list[int | None] = [None] * max((len(reply.activity.commits) for reply in replies), default=0)
    for reply in reversed(replies):
        counts, unknown = reply.activity.commits, set(reply.activity.unknown_commits)
        for position, count in enumerate(counts):
            if position not in unknown:
                merged[position - len(counts)] = count
    return merged


def format_jobs(statuses: Sequence[NodeStatus]) -> list[list[str]]:
    """Return the cells of each upkeep job, in the order of JOB_COLUMNS."""
    source = find_current_reply(statuses)
    now = cluster_time(source)
    return [
        [
            job.name,
            job.state,
            f"{format_duration(now - job.last_success)} ago" if job.last_success else "never",
            f"in {format_duration(job.next_run - now)}" if job.next_run > now else NO_VALUE,
            _format_last_error(job, now),
        ]
        for job in source.upkeep.state.jobs
    ]


def _format_last_error(job: pb.UpkeepJob, now: float) -> str:
    if not job.last_error:
        return NO_VALUE
    resolved = " (resolved)" if job.last_success > job.last_failure else ""
    return f"{format_duration(now - job.last_failure)} ago: {job.last_error}{resolved}"


def format_database(database: DatabaseSummary) -> list[str]:
    """Return a database's cells, in the order of DATABASE_COLUMNS."""
    return [
        database.status.name + (" (default)" if database.is_default else ""),
        f"{database.status.objects:,}",
        format_size(database.status.bytes + database.status.offloaded_bytes),
        _format_quota(database.status),
        "never" if database.commit_age is None else f"{format_duration(database.commit_age)} ago",
        str(database.clients),
        NO_VALUE if database.backup_age is None else format_duration(database.backup_age),
    ]


def _format_quota(status: pb.DatabaseStatus) -> str:
    if not status.quota:
        return NO_VALUE
    used = (status.bytes + status.offloaded_bytes) / status.quota
    return f"{used:.0%} of {format_size(status.quota).replace('.0 ', ' ')}"


def _build_statistics(
    replies: Sequence[pb.StatusReply], leader: pb.StatusReply | None, commits: Sequence[int | None]
) -> Iterator[Statistic]:
    newest = [count for count in commits[-RATE_WINDOW_SECONDS:] if count is not None]
    yield Statistic("commits", _format_rate(sum(newest) / len(newest)) if newest else NO_VALUE, "/s")
    yield Statistic("loads", _format_rate(sum(reply.activity.loads for reply in replies)), "/s")
    found = _latencies(leader).get(COMMIT) if leader is not None else None
    yield Statistic("commit, median", _format_ms(found.median) if found is not None else NO_VALUE, "ms")
    yield Statistic("commit, 99 %", _format_ms(found.p99) if found is not None else NO_VALUE, "ms")


def _latencies(reply: pb.StatusReply) -> dict[str, pb.Latency]:
    return {latency.name: latency for latency in reply.activity.latencies}


def _build_row(node_id: int, status: NodeStatus, leader: pb.StatusReply | None) -> Row:
    name, address, reply = str(node_id or "?"), status.address or HIDDEN_ADDRESS, status.reply
    if reply is None:
        role, state = ("waiting", "") if status.is_pending else ("no answer", "away")
        return Row([name, address, role, *[NO_VALUE] * (len(COLUMNS) - 3)], state)
    peers = () if leader is None else leader.peers
    lag = next((measure_lag(peer, reply) for peer in peers if peer.node_id == reply.node_id), None)
    took = _latencies(reply)
    return Row(
        [
            name,
            address,
            "former leader" if reply.role == "leader" and reply is not leader else reply.role,
            NO_VALUE if lag is None else f"{lag.seconds:.1f}",
            NO_VALUE if lag is None else f"{lag.entries:,}",
            _format_rate(reply.activity.loads),
            *(_format_ms(took[name].p99) if name in took else NO_VALUE for name in (LOAD, SYNC)),
            str(reply.sessions),
            f"{reply.disk_free_bytes / (1 << 30):,.1f}",
            format_duration(reply.uptime_seconds),
            reply.version or NO_VALUE,
        ],
        "leader" if reply is leader else "",
    )


def _merge_events(statuses: Sequence[NodeStatus], now: float) -> list[Event]:
    """Merge the nodes' events. An event that several nodes report is listed once, with the earliest time."""
    reports = []
    for status in statuses:
        if (reply := status.reply) is not None:
            ahead = reply.activity.now + status.age - now  # how far the node's clock is ahead of the local clock
            if abs(ahead) < CLOCK_TOLERANCE_SECONDS:
                ahead = 0.0
            reports += [(at - ahead, reply.node_id, each) for at, each in _events_with_times(reply.activity)]
    events: list[Event] = []
    newest: dict[tuple[str, int], tuple[float, Event]] = {}
    for at, node, each in sorted(reports, key=itemgetter(0, 1)):
        what = each.text, each.number
        since, event = newest.get(what, (0.0, None))
        # If one node reports the same event twice, it happened twice.
        is_known = event is not None and node not in event.by and (each.number or at - since < EVENT_MERGE_SECONDS)
        if event is not None and is_known:
            event.by[:] = sorted({*event.by, node})
            continue
        age = max(0.0, now - at)
        event = Event(age, format_duration(age), _format_clock(at, age), each.kind, each.text, [node])
        newest[what] = at, event
        events.append(event)
    return events[: -MAX_EVENTS - 1 : -1]


def _events_with_times(activity: pb.Activity) -> list[tuple[float, pb.ActivityEvent]]:
    """Return a node's events with their times, adjusted to stay in order if its clock has jumped backwards."""
    latest, found = activity.now, []
    for each in reversed(activity.events):
        at = latest if each.at > latest + EVENT_MERGE_SECONDS else each.at
        latest = min(latest, at)
        found.append((at, each))
    return found[::-1]


def _format_rate(value: float) -> str:
    return "<1" if 0 < value < 1 else f"{value:,.0f}"


def _format_ms(seconds: float) -> str:
    return f"{seconds * 1000:,.1f}"


def _format_clock(at: float, age: float = 0.0) -> str:
    """Format a time in UTC, as in the logs. The date is included if `age` is over 12 hours."""
    return time.strftime("%m-%d %H:%M" if age > 43_200 else "%H:%M:%S", time.gmtime(at))
