"""Queries all nodes concurrently with Admin.Status, and formats the results for `raftstorage status`."""

from __future__ import annotations

import re
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from typing import Any

import grpc
from google.protobuf.message import Message
from raftstorage.node.diagnostics.backups import has_state
from raftstorage.node.diagnostics.databases import DatabaseSummary, has_names, summarize_databases
from raftstorage.node.diagnostics.findings import assess_health, diagnose
from raftstorage.node.diagnostics.overview import (
    DATABASE_COLUMNS,
    JOB_COLUMNS,
    NO_VALUE,
    Column,
    format_database,
    format_jobs,
)
from raftstorage.node.diagnostics.status import (
    NodeStatus,
    find_common_timeline,
    find_current_reply,
    has_quorum,
    leader_of,
)
from raftstorage.node.diagnostics.upkeep import is_overdue, list_notices
from raftstorage.ops.addresses import DEFAULT_ADDRESSES, split_location
from raftstorage.ops.output.errors import CommandError
from raftstorage.proto import SOFTWARE_VERSION, admin_pb2_grpc
from raftstorage.proto import admin_pb2 as pb
from raftstorage.proto.addresses import is_embedded
from raftstorage.proto.admin_pb2 import Copy, Followed
from raftstorage.proto.databases import is_default_name
from raftstorage.proto.sites import SITE_SUBSCRIBER_PREFIX
from raftstorage.proto.tids import Z64, tid_to_seconds
from raftstorage.proto.transport.channels import (
    ACCESS_DENIED_CODES,
    CommandAccess,
    command_channels,
    describe_rpc_error,
)
from raftstorage.proto.transport.forwarder import ReportedMember, find_forwarders, member_channel
from raftstorage.proto.util.text import format_count, format_duration, format_size
from rich.console import Console
from rich.table import Table
from rich.text import Text

#: How long a command waits for each node when it only needs a list of the databases.
STATUS_TIMEOUT_SECONDS = 2.0

#: `status` lists the contended objects of at most this many classes.
MAX_CONTENDED_CLASSES = 5

HEALTH_STYLES = {"healthy": "bold green", "degraded": "bold yellow", "unavailable": "bold red"}

NO_PATH = "UNAVAILABLE: its address does not lead to it from this machine, and no node relays to it"

# Reconnect quickly to a restarted node. gRPC's default backoff grows to two minutes.
CHANNEL_OPTIONS = [
    ("grpc.initial_reconnect_backoff_ms", 50),
    ("grpc.min_reconnect_backoff_ms", 1000),
    ("grpc.max_reconnect_backoff_ms", 200),
    ("grpc.enable_http_proxy", 0),
]

#: Matches the boilerplate that gRPC puts before the operating system's error message.
_PREAMBLE = re.compile(
    r"^failed to connect to all addresses; last error: UNKNOWN: (.*: Failed to connect to remote host: )?"
)


class StatusClient:
    """An Admin API client that keeps its channels to the nodes open for repeated queries.

    Use it as a context manager. `access` selects the credentials; see `CommandAccess`. `database` is the database
    that a status describes. If it is empty, the nodes choose the default database.
    """

    def __init__(self, addresses: Sequence[str], access: CommandAccess = None, database: str = "") -> None:
        #: The members that the nodes have reported, by advertised address.
        self.members: dict[str, ReportedMember] = {}
        #: The addresses whose latest channel uses a relay.
        self.relayed: set[str] = set()
        self._database = database
        self._access = access
        self._addresses = dict.fromkeys(addresses)
        self._channels: dict[str, grpc.Channel] = {}

    def add(self, address: str) -> None:
        """Add a node to the set that is queried by default."""
        self._addresses[address] = None

    def __enter__(self) -> StatusClient:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        for channel in self._channels.values():
            channel.close()

    def take_channel(self, address: str) -> grpc.Channel:
        """Return a channel to `address`, which the caller must close.

        It is the channel of the last query, if any, because a load balancer may send a new one to another node.
        Raises grpc.RpcError if there was no such query, and no path leads to the member that was reported.
        """
        channel = self._channels.pop(address, None)
        return channel or member_channel(address, self.members.get(address), CHANNEL_OPTIONS, self._access)

    def query(
        self,
        timeout: float = 2.0,
        addresses: Sequence[str] | None = None,
        *,
        wait: bool = False,
        activity: bool = False,
        databases: bool = False,
    ) -> list[NodeStatus]:
        """Return the status of every node, or of the nodes at `addresses`, in order and within `timeout` seconds.

        With `wait`, nodes that refuse the connection are retried until the timeout. With `activity`, the responses
        include recent rates, latencies and events, and with `databases` all databases. A node's failure is
        reported in its NodeStatus, not raised. A node that only other nodes can reach is queried through a relay,
        which may take longer.

        Raises CommandError if the nodes do not have the database that this client was created for.
        """
        targets = list(self._addresses if addresses is None else addresses)
        request = pb.StatusRequest(activity=activity, database=self._database, databases=databases)

        def ask(nodes: Sequence[str]) -> dict[str, NodeStatus]:
            answers = self.call("Status", request, timeout, nodes, wait=wait)
            return {
                a: each if isinstance(each, NodeStatus) else NodeStatus(a, each) for a, each in answers.items()
            }

        unrouted = [address for address in targets if not self._has_relays(address) or address in self._channels]
        found = ask(targets)
        self.members |= _list_members([each for each in found.values() if each.address not in self.relayed])
        found |= ask([a for a in unrouted if not (found[a].reply or found[a].denied) and self._has_relays(a)])
        statuses = list(found.values())
        if addresses is None and not is_default_name(self._database):
            _require_database(statuses, self._database)
        return statuses

    def _has_relays(self, address: str) -> bool:
        return address in self.members and bool(self.members[address].relays)

    def call(
        self, method: str, request: Any, timeout: float, addresses: Sequence[str], *, wait: bool = False
    ) -> dict[str, Any]:
        """Call an Admin method on each node. Returns by address the response, or a NodeStatus with the error."""
        closed = [address for address in addresses if address not in self._channels]
        # If no path leads to a member, its channel is direct, so that the query shows what is at its address.
        forwarded = find_forwarders(
            {a: self.members[a] for a in closed if a in self.members}, self._access, timeout
        )
        self.relayed = self.relayed - {*closed} | {*forwarded}
        self._channels |= command_channels(closed, CHANNEL_OPTIONS, self._access, timeout, forwarded)
        calls = {}
        for address in addresses:
            stub = admin_pb2_grpc.AdminStub(self._channels[address])  # type: ignore[no-untyped-call]
            calls[address] = getattr(stub, method).future(request, timeout=timeout, wait_for_ready=wait)
        answers: dict[str, Any] = {}
        for address, call in calls.items():
            try:
                answers[address] = call.result()
            except grpc.RpcError as error:
                answers[address] = error_status(error, address, self._access)
                # Drop the channel, because a restarted pod has a new IP address under the same name.
                self._channels.pop(address).close()
        return answers


def _list_members(statuses: Sequence[NodeStatus]) -> dict[str, ReportedMember]:
    """Return by address the members that the nodes report. A node may relay to its connected peers."""
    found: dict[tuple[str, str], ReportedMember] = {}
    for status in statuses:
        for reply, peer in _iter_peers([status]):
            key = peer.address, reply.cluster_id
            member = found.setdefault(key, ReportedMember(peer.node_id, peer.instance, (), reply.cluster_id))
            if peer.connected:
                found[key] = member._replace(relays=[*member.relays, status.address])
    return {address: member for (address, _), member in found.items()}


def _require_database(statuses: Sequence[NodeStatus], name: str) -> None:
    """Raise CommandError if the nodes that responded do not have the database, or ignored its name."""
    if any(status.reply is not None and status.reply.database for status in statuses):
        return
    if any(status.reply is not None for status in statuses):
        raise CommandError(f"cannot select the database {name!r}: the nodes run a release without named databases")
    if any(status.error.startswith("NOT_FOUND") for status in statuses):
        raise CommandError(f"there is no database {name!r}: `raftstorage database list` shows the databases")


def query_cluster(addresses: str | None, timeout: float) -> list[NodeStatus]:
    """Query the status of the whole cluster once. See `ClusterPoller`."""
    with ClusterPoller(addresses) as cluster:
        return cluster.poll(timeout)


class ClusterPoller:
    """Queries the nodes at `addresses`, and all other members that they report. Use it as a context manager.

    For an `embedded:` address, it keeps the database open and queries its node. If the addresses end in /NAME,
    `database` is that name, and the results describe only that database.

    If `addresses` is None, DEFAULT_ADDRESSES are tried, and those without a node are omitted from the results.
    Discovered members that do not respond but are connected to the leader are omitted too, because they run in a
    network that this machine cannot reach. Raises ValueError for a malformed address.
    """

    def __init__(self, addresses: str | None) -> None:
        given = DEFAULT_ADDRESSES if addresses is None else addresses.strip()
        self._directory = given if is_embedded(given) else ""
        self._given, self.database = ([], "") if self._directory else split_location(given)
        self._addresses_are_explicit = addresses is not None
        self._client = StatusClient(self._given, False if self._directory else None, self.database)
        self._exit_stack = ExitStack()

    def __enter__(self) -> ClusterPoller:
        if self._directory:
            # Imported lazily, because it loads modules that other commands do not need.
            from raftstorage.ops.connect.clusters import admin_address

            self._given = [self._exit_stack.enter_context(admin_address(self._directory, "raftstorage status"))]
            self._client.add(*self._given)
        return self

    def __exit__(self, *_: object) -> None:
        self._client.close()
        self._exit_stack.close()

    def poll(self, timeout: float, *, activity: bool = False) -> list[NodeStatus]:
        """Return the status of each member, waiting `timeout` seconds for each. See `StatusClient.query`."""
        query = partial(self._client.query, timeout, activity=activity, databases=not self.database)
        statuses = query()
        while named := find_unqueried_members(statuses):
            for address in named:
                self._client.add(address)
            statuses += query(named)
        if all(status.reply is None for status in statuses):
            return statuses
        leader = leader_of(statuses)
        members = {peer.address: peer for _, peer in _iter_peers(statuses if leader is None else [leader])}

        # If other members respond at their own addresses, a refused connection is no matter of routing.
        responding = {status.address for status in statuses if status.reply is not None}
        if not members.keys() & responding - self._client.relayed:
            running = {address for address, peer in members.items() if peer.connected} - {*self._given}
            statuses = [
                replace(each, error=NO_PATH) if each.has_exited and each.address in running else each
                for each in statuses
            ]

        def matters(status: NodeStatus) -> bool:
            asked_for = status.address in self._given
            if status.reply is not None or (asked_for and self._addresses_are_explicit):
                return True
            if (member := members.get(status.address)) is None:
                return False
            return asked_for or status.has_exited or leader is None or not member.connected

        return [status for status in statuses if matters(status)]

    def call(self, method: str, request: Any, timeout: float, addresses: Sequence[str]) -> dict[str, Any]:
        """Call an Admin method on nodes that the last poll found. See `StatusClient.call`."""
        return self._client.call(method, request, timeout, addresses)


def _iter_peers(statuses: Sequence[NodeStatus]) -> Iterator[tuple[pb.StatusReply, pb.PeerStatus]]:
    """Yield each peer listed in the responses, together with the response that lists it."""
    for status in statuses:
        if status.reply is not None:
            for peer in status.reply.peers:
                yield status.reply, peer


def find_unqueried_members(statuses: Sequence[NodeStatus], *, leaders: bool = False) -> list[str]:
    """Return the addresses of members that the responses list and that have not been queried yet.

    A member that responded under another address, such as localhost, counts as queried. With `leaders`, only the
    addresses of leaders are returned.
    """
    queried = {status.address for status in statuses}
    known = {(s.reply.cluster_id, s.reply.node_id) for s in statuses if s.reply is not None}
    named = (
        peer.address
        for by, peer in _iter_peers(statuses)
        if (by.cluster_id, peer.node_id) not in known and (not leaders or peer.node_id == by.leader_id)
    )
    return [address for address in dict.fromkeys(named) if address and address not in queried]


def error_status(error: grpc.RpcError, address: str, access: CommandAccess) -> NodeStatus:
    code, details = getattr(error, "code", None), getattr(error, "details", None)
    if not callable(code) or not callable(details):
        return NodeStatus(address, None, repr(error))
    status, reason = describe_rpc_error(error, address, access)
    return NodeStatus(address, None, f"{status.name}: {_PREAMBLE.sub('', reason)}", status in ACCESS_DENIED_CODES)


def scalar_fields(message: Message) -> dict[str, Any]:
    """Convert a protobuf message to a JSON-serializable dict, omitting nested messages."""
    found: dict[str, Any] = {}
    for field in message.DESCRIPTOR.fields:
        match getattr(message, field.name):
            case _ if field.message_type is not None:
                pass
            case bytes() as data:
                found[field.name] = data.hex()
            case str() | int() | float() as value:
                found[field.name] = value
            case values:
                found[field.name] = list(values)
    return found


def as_json(statuses: Sequence[NodeStatus]) -> dict[str, Any]:
    """Convert the status of the whole cluster to a JSON-serializable dict."""
    leader = leader_of(statuses)
    nodes: list[dict[str, Any]] = []
    for status in statuses:
        node: dict[str, Any] = {"address": status.address, "reachable": status.reply is not None}
        reply = status.reply
        if reply is None:
            node["error"] = status.error
        else:
            node |= scalar_fields(reply)
            node["certificate"] = scalar_fields(reply.certificate)
            node["followed"] = scalar_fields(reply.followed) if reply.HasField("followed") else None
            node["tier"] = scalar_fields(reply.tier) if reply.HasField("tier") else None
            node["upkeep"] = dict(sorted(reply.upkeep.settings.options.items()))
            node["copies"] = [scalar_fields(copy) for copy in reply.copies]
            node["holds"] = [{"client": scalar_fields(hold.client), **hold_as_json(hold)} for hold in reply.holds]
            node["contended"] = _contended_as_json(reply.contended)
            node["peers"] = [scalar_fields(peer) for peer in reply.peers]
        nodes.append(node)
    source = find_current_reply(statuses)
    return {
        "health": assess_health(statuses),
        "client_version": SOFTWARE_VERSION,
        "leader": leader.address if leader else None,
        "quorum": has_quorum(statuses),
        "nodes": nodes,
        "databases": [
            database_as_json(each) | {"contended": _contended_as_json(each.status.contended)}
            for each in summarize_databases(statuses)
        ],
        "jobs": [
            scalar_fields(job) | {"overdue": is_overdue(job, source.clock)} for job in source.upkeep.state.jobs
        ],
        "notices": list_notices(statuses),
    }


def _contended_as_json(objects: Sequence[pb.Contended]) -> list[dict[str, Any]]:
    return [
        {"oid": each.oid.hex(), "class": each.class_name, "conflicts": each.conflicts, "share": each.share}
        for each in objects
    ]


def database_as_json(database: DatabaseSummary) -> dict[str, Any]:
    """Convert a database to a JSON-serializable dict. Ages are in seconds."""
    status = database.status
    return scalar_fields(status) | {
        "default": database.is_default,
        "clients": database.clients,
        "commit_age": database.commit_age,
        "backup_age": database.backup_age,
        "copies": [scalar_fields(copy) for copy in status.copies],
        "followed": scalar_fields(status.followed) if status.HasField("followed") else None,
    }


def hold_as_json(hold: pb.Hold) -> dict[str, Any]:
    """Convert the locks held by a voted transaction to a JSON-serializable dict, omitting the client."""
    names = ("seconds", "left", "user", "objects", "waiting")
    return {"oid": hold.oid.hex(), "class": hold.class_name, **{name: getattr(hold, name) for name in names}}


def print_status_table(statuses: Sequence[NodeStatus], console: Console) -> None:
    """Print the headline and the table of `raftstorage status`."""
    timeline = find_common_timeline(statuses)
    title = "RaftStorage cluster" + (f", timeline {timeline}" if timeline else "")
    replies = [status.reply for status in statuses if status.reply is not None]
    if versions := sorted({reply.version for reply in replies if reply.version}):
        title += f", version {' and '.join(versions)}"
    if name := next((reply.database for reply in replies if not is_default_name(reply.database)), ""):
        title += f", database {name}"
    health = assess_health(statuses)
    console.print(Text.assemble((health, HEALTH_STYLES[health]), f": {title}"), soft_wrap=True)
    ids = {peer.address: peer.node_id for _, peer in _iter_peers(statuses)}
    table = Table(box=None, padding=(0, 2, 0, 0))
    for heading in ("node", "address", "role"):
        table.add_column(heading, no_wrap=heading != "address", overflow="fold")
    for heading in ("behind", "objects", "disk", "memory", "clients"):
        table.add_column(heading, justify="right", no_wrap=True)
    newest = max((s.reply.commit_index for s in statuses if s.reply is not None), default=0)
    for status in statuses:
        reply = status.reply
        if reply is None:
            table.add_row(str(ids.get(status.address, "?")), Text(status.address), "[red]no answer[/]")
            continue
        role = f"[bold green]{reply.role}[/]" if reply.role == "leader" else reply.role
        table.add_row(
            str(reply.node_id),
            Text(status.address),
            role,
            str(max(0, newest - reply.applied_index)),
            f"{reply.objects:,}",
            format_size(reply.database_bytes + reply.log_bytes),
            format_size(reply.memory_bytes) if reply.memory_bytes else NO_VALUE,
            str(reply.sessions),
        )
    console.print(table)
    if has_names(databases := summarize_databases(statuses)):
        print_database_table(databases, console)
    if jobs := format_jobs(statuses):
        _print_table(JOB_COLUMNS, jobs, console)


def print_database_table(databases: Sequence[DatabaseSummary], console: Console) -> None:
    """Print the table of `raftstorage database list`."""
    _print_table(DATABASE_COLUMNS, [format_database(each) for each in databases], console)


def _print_table(columns: Sequence[Column], rows: Sequence[Sequence[str]], console: Console) -> None:
    table = Table(box=None, padding=(0, 2, 0, 0))
    for column in columns:
        table.add_column(column.name, justify="right" if column.is_number else "left", overflow="fold")
    for row in rows:
        table.add_row(*map(Text, row))
    console.print(table)


def print_findings(statuses: Sequence[NodeStatus], console: Console) -> None:
    """Print the lines below the table of `raftstorage status`: the leader, the subscribers, and any problems."""
    print_plain = partial(console.print, markup=False, highlight=False, soft_wrap=True)
    leader = leader_of(statuses)
    if leader is not None and leader.reply is not None:
        reply = leader.reply
        since = tid_to_seconds(reply.packed or Z64)
        packed = f"packed to {_format_time(since)}" if reply.packed.strip(b"\0") else "never packed"
        text = f"leader: node {reply.node_id} at {leader.address}, term {reply.term}; {packed}"
        if reply.pack_wanted:
            text += f"; a pack to {_format_time(tid_to_seconds(reply.pack_wanted))} is pending"
        console.print(text, markup=False, soft_wrap=True)
        if reply.HasField("followed"):
            print_plain(_format_site(reply.followed, reply.clock))
        for copy in reply.copies:
            print_plain(_format_subscriber(copy, reply.last_tid, reply.clock))
        if reply.HasField("tier"):
            print_plain(_format_tier(reply))
        for text in _describe_contention(reply):
            print_plain(text)
    for text in _describe_default_clients(statuses):
        print_plain(text)
    findings, notices = diagnose(statuses), list_notices(statuses)
    for finding in findings:
        print_plain(str(finding), style="bold red" if finding.grave else "yellow")
    for notice in notices:
        print_plain(f"notice: {notice}")
    if not (findings or notices):
        console.print("all is well", style="green")


def _format_tier(reply: pb.StatusReply) -> str:
    tier = reply.tier
    sizes = (
        f"{format_size(tier.bytes)} in {format_count(tier.blobs, 'blob')} offloaded, "
        f"{format_size(reply.database_bytes)} local"
    )
    age = format_duration(max(0.0, reply.clock - tier.complete))
    progress = f"the offloader is at most {age} behind" if tier.complete else "no offloader has run yet"
    return f"blob store {tier.location or '(not set on the leader)'}: {sizes}; {progress}"


def _describe_contention(leader: pb.StatusReply) -> Iterator[str]:
    """Describe the most contended objects, in one line for each database and class."""
    # Nodes before 0.3.0 report only the selected database.
    by_database = {each.name: each.contended for each in leader.databases} | {leader.database: leader.contended}
    conflicts: Counter[tuple[str, str]] = Counter()
    oids: dict[tuple[str, str], list[str]] = {}
    for database, objects in by_database.items():
        for each in objects:
            conflicts[database, each.class_name] += each.conflicts
            oids.setdefault((database, each.class_name), []).append(f"{int.from_bytes(each.oid, 'big'):#x}")
    for (database, name), count in conflicts.most_common(MAX_CONTENDED_CLASSES):
        where = f" in database {database}" if len(leader.databases) > 1 else ""
        listed = ", ".join(oids[database, name])
        yield f"recent conflicts{where}: {count:,} on {name or 'an unknown class'} ({listed})"


def _describe_default_clients(statuses: Sequence[NodeStatus]) -> Iterator[str]:
    """Describe the clients that use the default database although their configuration may name another."""
    replies = [status.reply for status in statuses if status.reply is not None]
    if names := sorted({name for reply in replies for name in reply.fallback_names}):
        yield f"clients open the default database under the storage names {', '.join(map(repr, names))}"
    count = max((reply.unnamed_clients for reply in replies), default=0)
    if count and len(summarize_databases(statuses)) > 1:
        clients = format_count(count, "client is", "clients are")
        yield f"{clients} too old to name a database, and can use only the default database"


def _format_site(followed: Followed, now: float) -> str:
    """Describe the site's role and, for a secondary site, its replication lag."""
    if followed.untold:
        return f"promoted to primary; the old primary {followed.site} is not fenced yet"
    if followed.stopped:
        return f"fenced and read-only: writes go to {followed.site}"
    text = f"read-only secondary site that follows {followed.site}"
    if not followed.complete:
        return f"{text}; initial sync in progress"
    lacks = f", {format_count(followed.behind, 'transaction')}," if followed.behind else ""
    return f"{text}; at most {format_duration(max(0.0, now - followed.complete))}{lacks} behind"


def _format_subscriber(copy: Copy, last_tid: bytes, now: float) -> str:
    """Describe a subscriber (a backup or secondary site) in one line."""
    parts = [
        f"subscriber {copy.name}: {format_duration(now - copy.complete)} old"
        if has_state(copy, last_tid)
        else f"subscriber {copy.name}: initial copy started"
    ]
    if copy.missing:
        parts.append("missing from its location")
    # A site is always open, so it needs no test restore.
    if copy.tried and not copy.name.startswith(SITE_SUBSCRIBER_PREFIX):
        how = "could not be restored" if copy.problem else f"restored in {format_duration(copy.seconds)}"
        parts.append(f"{how} on {_format_time(copy.tried)}")
    if copy.awaited:
        parts.append(f"a pack waits for it until {_format_time(copy.awaited)}")
    return ", ".join(parts)


def _format_time(at: float) -> str:
    return time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(at))
