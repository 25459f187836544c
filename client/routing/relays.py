"""Decides when a client tries to reach a replica through a relay, and when it goes back. There is no I/O here."""

from __future__ import annotations

import math

from raftstorage.client.routing.balancer import Replica, ReplicaTable
from raftstorage.client.routing.retry import OVERLOAD_REASONS, Call
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.transport.relay import Route

#: How long a direct connection has to succeed before relays are tried. When a node crashes, the other nodes thus
#: hold their election before all clients ask them for a relay.
RELAY_AFTER_SECONDS = 1.0
#: The pause between searches for a relay doubles within these bounds. For the leader, it stays at the minimum.
MIN_SEARCH_PAUSE_SECONDS, MAX_SEARCH_PAUSE_SECONDS = 1.0, 30.0
#: After a client has lost all connections, relays to followers wait until it has reached the leader this long ago.
#: Other clients have probably lost theirs, too, and their handshakes for the leader come first.
FOLLOWER_RELAYS_AFTER_SECONDS = 5.0
#: How often a relayed connection tries the direct path again.
RETURN_AFTER_SECONDS = 5.0
#: The maximum number of relays tried per search.
MAX_RELAYS_PER_SEARCH = 4
#: Expired holds are dropped when a session has more than this many.
MAX_UNCHECKED_HOLDS = 256


def list_routes(table: ReplicaTable, replica: Replica) -> list[Route]:
    """Return the routes to `replica` through the nodes that are directly connected, responsive nodes first."""
    owners = [key for key, address in table.members.items() if address == replica.address]
    node_id = max(owners, default=replica.node_id)  # a replacement joins before its predecessor is removed
    if not (address := table.members.get(node_id)):
        return []
    relays = [each for each in table.connected() if each is not replica and each.can_relay and not each.relay]
    relays.sort(key=lambda each: (each.suspect, each.in_other_zone, each.virtual_reads))
    return [Route(each.address, node_id, address) for each in relays[:MAX_RELAYS_PER_SEARCH]]


def is_reached_elsewhere(table: ReplicaTable, replica: Replica) -> bool:
    """Return whether the member at the address of `replica` responds on another address, such as a balancer's."""
    others = (each for each in table.connected() if each is not replica and not each.suspect)
    return any(table.members.get(each.node_id) == replica.address for each in others)


def has_untried_path(table: ReplicaTable, replica: Replica) -> bool:
    """Return whether `replica` is disconnected, although its direct path or its relays have not failed yet."""
    if replica.connected or is_reached_elsewhere(table, replica):
        return False
    return not replica.last_error or bool(list_routes(table, replica) and not replica.relay_error)


class RelayPriority:
    """Decides whether a client may search for a relay to a replica now. The leader comes first.

    The other replicas wait only for a search for the leader that has not failed yet, because one of them may be
    the only node that knows of a new leader.
    """

    def __init__(self, table: ReplicaTable) -> None:
        self._table = table
        self._was_connected = False
        self._postponed_until = -math.inf

    def update(self, now: float, *, is_overloaded: bool = False) -> None:
        """Call this periodically, and whenever a connection or the leader changes.

        `is_overloaded` means that the event loop is late, so other clients of this process may still be dialing.
        """
        is_connected = bool(self._table.connected())
        is_recovering = now < self._postponed_until and (is_overloaded or self._is_leader_sought())
        if is_recovering or (self._was_connected and not is_connected):
            self._postponed_until = now + FOLLOWER_RELAYS_AFTER_SECONDS
        self._was_connected |= is_connected

    def allows(self, replica: Replica, now: float) -> bool:
        table = self._table
        if is_reached_elsewhere(table, replica):
            return False  # the relayed connection would be dropped as a duplicate
        leader = table.leader()
        if leader is None or replica is leader or replica.address == table.leader_address:
            return True
        return not self._is_leader_sought() and (now >= self._postponed_until or not leader.connected)

    def _is_leader_sought(self) -> bool:
        """Return whether the leader is disconnected, and a path to its own address is still being tried."""
        leader, member = self._table.leader(), self._table.replicas.get(self._table.leader_address)
        if leader is None or leader.connected or member is None:
            return False
        return has_untried_path(self._table, member)


class SearchSchedule:
    """When to search next for another path to one replica."""

    def __init__(self) -> None:
        self._since = 0.0
        self._pause = MIN_SEARCH_PAUSE_SECONDS

    def restart(self, now: float, pause: float) -> None:
        """Make the next search due after `pause` seconds."""
        self._since, self._pause = now, pause

    def record_search(self, now: float) -> None:
        self.restart(now, min(max(2 * self._pause, MIN_SEARCH_PAUSE_SECONDS), MAX_SEARCH_PAUSE_SECONDS))

    def is_due(self, now: float, *, is_urgent: bool) -> bool:
        return now - self._since >= (min(self._pause, MIN_SEARCH_PAUSE_SECONDS) if is_urgent else self._pause)


class SessionHolds:
    """Tracks what a node holds for a session and releases when the session ends: locks, reservations and uploads.

    A working connection is replaced only while the node holds nothing, so that no lease ends early.
    """

    def __init__(self, lease_seconds: float) -> None:
        self._lease_seconds = lease_seconds
        self._expiry: dict[bytes, float] = {}  # by transaction id or reservation id, or the kind of the hold

    def record(self, call: Call, response: pb.Event, now: float) -> None:
        """Record a request that the node has answered."""
        if len(self._expiry) > MAX_UNCHECKED_HOLDS:
            self.is_empty(now)  # drops the expired holds
        message = call.message
        is_refused = response.HasField("failure") or (bool(response.vote.conflicts) and not message.has_merged)
        match call.kind:
            case "finish" | "commit" | "abort" if response.failure.reason not in OVERLOAD_REASONS:
                self._expiry.pop(message.transaction_id, None)
                self._expiry.pop(b"upload", None)
            case "release":
                self._expiry.pop(message.id, None)
            case _ if is_refused:
                pass
            case "vote":
                self._expiry[message.transaction_id] = now + self._lease_seconds
            case "reserve":
                queued_ms = 0 if response.reserved.last_tid else message.wait_ms
                self._expiry[message.id] = now + (queued_ms + message.hold_ms) / 1000
            case "blob_chunk":
                self._expiry[b"upload"] = now + self._lease_seconds
            case "hold_writers":
                self._expiry[b"writers"] = -math.inf if message.release else math.inf

    def is_empty(self, now: float) -> bool:
        self._expiry = {key: until for key, until in self._expiry.items() if until > now}
        return not self._expiry
