"""Idle streams to the site that the client is not using, to detect when that site is promoted.

Use this module only on the event loop thread.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import NamedTuple

from raftstorage.client.cluster.streams.paths import Dial
from raftstorage.client.cluster.streams.session import Connection
from raftstorage.client.routing.balancer import Replica
from raftstorage.client.routing.handshake import FormerMember
from raftstorage.client.routing.retry import Random
from raftstorage.client.routing.sites import Site
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.addresses import parse_address
from raftstorage.proto.tids import Z64

#: Limit on the number of connections, which is needed because connections to removed members are never dropped.
MAX_NODES = 16


class OtherSite(NamedTuple):
    """The addresses of some of a site's nodes, the function that connects to them, and the database's name."""

    addresses: Sequence[str]
    dial: Dial
    database: str = ""


class SiteWatcher:
    """Tracks the role of the other site.

    `hello` is the client's handshake message. `changed` is called when a node reports its site's state or becomes
    unreachable.
    """

    def __init__(
        self,
        other: OtherSite,
        hello: pb.Hello,
        random: Random,
        loop: asyncio.AbstractEventLoop,
        changed: Callable[[], None],
    ) -> None:
        self.other = other
        #: The site's latest known state, or None until a node has responded.
        self.site: Site | None = None
        self.has_transactions = False
        self.connections: list[Connection] = []
        self._random = random
        self._loop = loop
        self._hello = hello
        self._changed = changed
        self._database_ids: dict[Connection, str] = {}

    def start(self, known: Site | None = None) -> None:
        """Connect to the site. `known` is its last known state, whose members are contacted as well."""
        for address in self.other.addresses:
            self._dial(address)
        if known is not None:
            self._dial_members(known.leader)

    def _dial(self, address: str) -> None:
        self.connections.append(Connection(Replica(address), self, self._random, self._loop, self.other.dial))
        self.connections[-1].dialer.start()

    def _dial_members(self, leader: pb.Leader) -> None:
        """Connect to all members, because the configured nodes may be down when the site is promoted."""
        for member in leader.members:
            replicas = [each.replica for each in self.connections]
            if any(each.connected and each.node_id == member.node_id for each in replicas):
                continue
            with suppress(ValueError):  # the member has no valid address
                address = parse_address(member.address)
                if len(replicas) < MAX_NODES and all(each.address != address for each in replicas):
                    self._dial(address)

    @property
    def is_probed(self) -> bool:
        """Whether a node has reported transactions, or every node has responded or is unreachable.

        One empty node does not show that the site is empty, because that node may be joining.
        """
        return self.has_transactions or all(
            each in self._database_ids or each.replica.last_error for each in self.connections
        )

    def hello(self) -> pb.Hello:
        hello = pb.Hello()
        hello.CopyFrom(self._hello)
        hello.database_id, hello.timeline_id, hello.after_tid, hello.is_site_watcher = "", "", b"", True
        hello.database = self.other.database
        return hello

    def on_connected(self, connection: Connection, welcome: pb.Welcome) -> None:
        if connection.replica.is_former_member(each.replica for each in self.connections):
            self._dial_members(welcome.leader)
            raise FormerMember(welcome.node_id)
        self._database_ids[connection] = welcome.database_id
        self.has_transactions |= welcome.last_tid > Z64
        self._update_site(Site(welcome.database_id, welcome.leader))

    def on_disconnected(self, connection: Connection, error: BaseException | None) -> None:
        self._changed()

    def on_event(self, connection: Connection, event: pb.Event) -> None:
        if event.HasField("leader"):
            self._update_site(Site(self._database_ids[connection], event.leader))

    def _update_site(self, reported: Site) -> None:
        self.site = reported if self.site is None else self.site.newer_of(reported)
        self._dial_members(reported.leader)
        self._changed()
