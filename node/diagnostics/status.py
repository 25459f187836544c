"""Derives the leader and the quorum from Admin.Status responses, and describes clients and objects for operators.

This module does no I/O.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass

from raftstorage.node.diagnostics.refusals import find_refusal, list_databases
from raftstorage.proto import admin_pb2 as pb
from raftstorage.proto.records import record_class
from raftstorage.proto.util.text import format_count, format_duration, sanitize_text

#: The number of leading digits of a client id that are displayed.
SHORT_ID_LENGTH = 8
#: A voter that has stored none of its pending entries for this long does not count toward the quorum.
MAX_STALL_SECONDS = 5.0
#: Writes count as stopped once an entry on the leader has waited this long. The alerts use both limits.
MAX_UNCOMMITTED_SECONDS = 10.0
#: A transaction that blocks other transactions is reported after this long.
MAX_LOCK_HOLD_SECONDS = 2.0


@dataclass(frozen=True, slots=True)
class NodeStatus:
    """The result of querying one node's status.

    Attributes:
        reply: The response, or None if there was none; `error` then explains why.
        denied: Access was denied, so a retry will not help.
        node_id: The id of the queried node, or 0 if only its address was known.
        age: Seconds since the node responded.
        is_pending: The first query is still in progress, so nothing is known about the node yet.
        given: The addresses or the `embedded:` directory by which the user named the cluster, if any.
        has_exited: The node's host is reachable, but no process listens on the port.
    """

    address: str
    reply: pb.StatusReply | None
    error: str = ""
    denied: bool = False
    node_id: int = 0
    age: float = 0.0
    is_pending: bool = False
    given: str = ""
    has_exited: bool = False

    @property
    def name(self) -> str:
        return self.address or f"node {self.node_id}"

    def describe_failure(self, name: str = "") -> str:
        """Say why there is no response. `name` replaces the node's default name."""
        return f"{name or self.name} {'denied access' if self.denied else 'does not respond'} ({self.error})"


def list_replies(statuses: Sequence[NodeStatus]) -> list[pb.StatusReply]:
    return [status.reply for status in statuses if status.reply is not None]


def list_versions(statuses: Sequence[NodeStatus]) -> list[str]:
    """Return the distinct software versions that the nodes report, oldest first."""
    versions = {reply.version for reply in list_replies(statuses) if reply.version}
    return sorted(versions, key=lambda version: ([int(each) for each in re.findall(r"\d+", version)], version))


def cluster_time(reply: pb.StatusReply) -> float:
    """Return the time that the node uses for tids and for the times that it records."""
    return reply.clock + reply.clock_correction


def group_by_cluster(statuses: Sequence[NodeStatus]) -> dict[str, list[str]]:
    """Return the addresses of the nodes that responded, grouped by cluster id."""
    found: dict[str, list[str]] = {}
    for status in statuses:
        if status.reply is not None:
            found.setdefault(status.reply.cluster_id, []).append(status.address)
    return found


def group_by_timeline(statuses: Sequence[NodeStatus]) -> dict[tuple[str, str], list[NodeStatus]]:
    """Group the responses by cluster id and timeline id. Nodes without a timeline id are omitted."""
    found: dict[tuple[str, str], list[NodeStatus]] = {}
    for status in statuses:
        if status.reply is not None and (name := _timeline_id(status.reply, statuses)):
            found.setdefault((status.reply.cluster_id, name), []).append(status)
    return found


def find_common_timeline(statuses: Sequence[NodeStatus]) -> str:
    """Return the nodes' timeline id, or an empty string if they have none or several."""
    names = [name for _, name in group_by_timeline(statuses)]
    return names[0] if len(names) == 1 else ""


def _timeline_id(reply: pb.StatusReply, statuses: Sequence[NodeStatus]) -> str:
    """Return a node's timeline id. Its leader's id is preferred, because a lagging node's may be outdated."""
    led_by = (reply.cluster_id, reply.leader_id, reply.term)
    leaders = (each for each in list_replies(statuses) if each.role == "leader")
    names = (each.timeline_id for each in leaders if (each.cluster_id, each.node_id, each.term) == led_by)
    return next(names, reply.timeline_id)


def leader_of(statuses: Sequence[NodeStatus]) -> NodeStatus | None:
    """Return the leader with the highest term among the nodes that responded, or None."""
    leaders = [s for s in statuses if s.reply is not None and s.reply.role == "leader"]
    return max(leaders, key=lambda s: s.reply.term if s.reply is not None else 0, default=None)


def find_leader_reply(statuses: Sequence[NodeStatus]) -> pb.StatusReply | None:
    leader = leader_of(statuses)
    return None if leader is None else leader.reply


def find_current_reply(statuses: Sequence[NodeStatus]) -> pb.StatusReply:
    """Return the leader's response, or else the most current response. It is empty if no node responded."""
    latest = max(list_replies(statuses), key=lambda reply: reply.applied_index, default=pb.StatusReply())
    return find_leader_reply(statuses) or latest


def is_same_node(status: NodeStatus, peer: pb.PeerStatus) -> bool:
    node_id = status.node_id if status.reply is None else status.reply.node_id
    return node_id == peer.node_id if node_id else status.address == peer.address


def is_voter(peer: pb.PeerStatus) -> bool:
    return peer.member_role in ("", "voter")


def list_voters(reply: pb.StatusReply) -> set[int]:
    """Return the ids of the voters that a node knows of, including its own."""
    own = set() if reply.role == "learner" else {reply.node_id}
    return own | {peer.node_id for peer in reply.peers if is_voter(peer)}


def find_stalled_nodes(statuses: Sequence[NodeStatus]) -> set[int]:
    """Return the ids of the nodes that store no entries, according to themselves or to the leader.

    Such a node may still answer heartbeats. A disconnected node is not included.
    """
    stalled = {reply.node_id for reply in list_replies(statuses) if reply.disk_stall_seconds >= MAX_STALL_SECONDS}
    if (leader := find_leader_reply(statuses)) is not None:
        peers = leader.peers
        stalled |= {peer.node_id for peer in peers if peer.connected and peer.stall_seconds >= MAX_STALL_SECONDS}
    return stalled


def has_quorum(statuses: Sequence[NodeStatus]) -> bool:
    """Return whether a majority of the voters follows one leader and is not stalled.

    The leader need not have responded, if its followers form a majority without it.
    """
    replies = list_replies(statuses)
    leader = leader_of(statuses)
    reply = leader.reply if leader is not None else max(replies, key=lambda each: each.term, default=None)
    if reply is None or not reply.leader_id:
        return False
    others = [peer for peer in reply.peers if is_voter(peer)]
    voters = list_voters(reply)
    view = (reply.cluster_id, reply.leader_id, reply.term)
    following = {each.node_id for each in replies if (each.cluster_id, each.leader_id, each.term) == view}
    # The other nodes may not have noticed yet that a process has exited.
    exited = {peer.node_id for peer in others for each in statuses if each.has_exited and is_same_node(each, peer)}
    running = {peer.node_id for peer in others if peer.connected} - exited
    if leader is not None:  # a member that did not respond still counts if the leader is connected to it
        following |= running - {each.node_id for each in replies}
    elif reply.leader_id not in running:
        return False
    return len((following & voters) - find_stalled_nodes(statuses)) > len(voters) // 2


def is_denied(statuses: Sequence[NodeStatus]) -> bool:
    """Return whether nothing is known about the cluster because the nodes that were reached denied access."""
    return any(status.denied for status in statuses) and not list_replies(statuses)


def describe_no_reply(statuses: Sequence[NodeStatus]) -> str:
    """Say why no node has given its status."""
    return "access was denied" if is_denied(statuses) else "no node responds"


def can_commit(statuses: Sequence[NodeStatus]) -> bool:
    """Return whether the cluster has a quorum, accepts writes to some database, and completes them in time."""
    reply = find_leader_reply(statuses)
    is_blocked = reply is not None and (
        reply.is_out_of_space or reply.uncommitted_seconds >= MAX_UNCOMMITTED_SECONDS
    )
    current = find_current_reply(statuses)
    is_refused = current.awaits_restore or all(map(find_refusal, list_databases(current)))
    return has_quorum(statuses) and not (is_blocked or is_refused)


def class_name(record: bytes) -> str:
    """Return the `module.Class` name at the start of a record, or "" if it is unreadable or encrypted."""
    found = record_class(record)
    return "" if found is None else sanitize_text(found.dotted_name)


def describe_client(client: pb.Client) -> str:
    """Describe a client by its name, program and host, for use in a message."""
    what = f"{client.program or 'process'} {client.process}" if client.process else client.program
    where = client.host or client.address.rpartition(":")[0]
    origin = " on ".join(filter(None, (what, where)))
    if client.name:
        return f'client "{client.name}"' + (f" ({origin})" if origin else "")
    return f"an unnamed client ({origin})" if origin else "a client"


def list_blocking_commits(reply: pb.StatusReply) -> list[tuple[str, pb.BlockingCommit]]:
    """Return the commits for which others wait, each with the name of its database."""
    databases = reply.databases or [reply.selected]
    return [(each.name, commit) for each in databases for commit in each.blocking_commits]


def describe_blocking_commit(commit: pb.BlockingCommit) -> str:
    """Return what a commit's client is doing, as the rest of a sentence that begins with that client."""
    others = format_count(commit.waiting, "transaction has", "transactions have")
    return (
        f"is committing {format_count(commit.objects, 'object')} (phase: {commit.phase}), and {others} waited "
        f"for up to {format_duration(commit.wait_seconds)}"
    )


def describe_object(oid: bytes, name: str) -> str:
    """Describe an object by its oid, in a form that `raftstorage show` accepts, and its class.

    An empty oid stands for a transaction that has too many objects to list.
    """
    if not oid:
        return "very many objects"
    known = f"object {int.from_bytes(oid, 'big'):#x}"
    return f"{known} ({name})" if name else known
