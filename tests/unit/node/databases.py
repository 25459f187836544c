"""Helpers for the tests of named databases on in-process nodes."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import ExitStack, closing
from typing import Any

import grpc
import ZODB
from raftstorage.client import ClientStorage
from raftstorage.client.cluster.catalog import Catalog
from raftstorage.proto import PROTOCOL_VERSION, storage_pb2_grpc
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.transport.channels import CommandAccess

from tests.support.admin_stub import create_admin_stub
from tests.support.channels import command_channel
from tests.support.in_process import SECONDS, Nodes


class Hosting(ExitStack):
    """A cluster with its catalog. Everything that the methods open is closed on exit."""

    def __init__(self, nodes: Nodes, access: CommandAccess = False) -> None:
        super().__init__()
        self.nodes = nodes
        self.addresses = nodes.addresses
        self.catalog = Catalog(nodes.addresses, access, SECONDS)

    def storage(self, name: str = "", /, **options: Any) -> ClientStorage:
        addresses = f"{self.addresses}/{name}" if name else self.addresses
        return self.enter_context(closing(ClientStorage(addresses, **{"wait_timeout": SECONDS} | options)))

    def database(self, name: str = "", /, **options: Any) -> ZODB.DB:
        storage = self.storage(name, consistency="linearizable", **options)
        return self.enter_context(closing(ZODB.DB(storage)))

    def channel(self, access: CommandAccess = False, node: int = 0) -> grpc.Channel:
        """Return a channel to `node`, or to the leader."""
        address = self.nodes.members[node or self.nodes.wait_for_leader()]
        return self.enter_context(command_channel(address, access=access))

    def admin(self, access: CommandAccess = False, node: int = 0) -> Any:
        return create_admin_stub(self.channel(access, node))

    def handshake(self, access: CommandAccess = False, node: int = 0, **fields: Any) -> pb.Event:
        """Like `handshake_once`, but retry as a client does while the node waits too long for the leader."""
        while True:
            event = self.handshake_once(access, node, **fields)
            if event.failure.reason != pb.NOT_LEADER:
                return event

    def handshake_once(self, access: CommandAccess = False, node: int = 0, **fields: Any) -> pb.Event:
        """Send a Hello with exactly these optional fields, and return the response. The session then ends."""
        hello = pb.Hello(protocol_version=PROTOCOL_VERSION, client_id="0" * 32, **fields)
        answered = threading.Event()

        def requests() -> Iterator[pb.RequestBatch]:
            yield pb.RequestBatch(requests=[pb.Request(id=1, hello=hello)])
            answered.wait()

        call = storage_pb2_grpc.StorageStub(self.channel(access, node)).Session(requests(), timeout=SECONDS)
        try:
            return next(call).events[0]
        finally:
            answered.set()


def write(db: ZODB.DB, **values: Any) -> None:
    with db.transaction() as connection:
        connection.root().update(values)


def read(db: ZODB.DB) -> dict[str, Any]:
    with db.transaction() as connection:
        return dict(connection.root())
