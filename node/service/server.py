"""The node's gRPC server, which offers the Peers, Storage, Admin, health and reflection services on one port."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from typing import Any

from grpc_health.v1 import health, health_pb2, health_pb2_grpc
from grpc_reflection.v1alpha import reflection, reflection_pb2, reflection_pb2_grpc
from raftstorage.node.process.runtime import connection_limit
from raftstorage.node.replica.driver import Driver
from raftstorage.node.rpc.relay import RelayService
from raftstorage.node.rpc.tls import Security
from raftstorage.proto import admin_pb2, admin_pb2_grpc, raft_pb2, raft_pb2_grpc, storage_pb2, storage_pb2_grpc

#: Health service name that is SERVING once the node has caught up (see `GrpcServer.become_ready`). The empty name
#: is SERVING as long as the node runs, even without a leader, because restarting the node would not help.
STORAGE = storage_pb2.DESCRIPTOR.services_by_name["Storage"].full_name
#: Health service name that is SERVING only on the leader, once it can accept commits.
LEADER = "raftstorage.leader"
#: The health service names, by their paths on the metrics port.
HTTP_PATHS = {"/live": "", "/ready": STORAGE, "/leader": LEADER}
#: An HTTP health check fails if the event loop does not answer it within this time.
HTTP_CHECK_TIMEOUT_SECONDS = 1.0


class GrpcServer:
    """The gRPC server with its health status. `bind` reserves the port, and `start` begins serving."""

    def __init__(
        self, driver: Driver, peers: Any, storage: Any, admin: Any, security: Security, *, relay: bool
    ) -> None:
        self._driver = driver
        self._security = security
        # The type stubs do not include `aio`.
        self._health = health.aio.HealthServicer()  # type: ignore[attr-defined]
        self._loop = asyncio.get_running_loop()
        #: The health checks by HTTP path. Call them from any thread except the event loop's.
        self.http_checks = {path: partial(self._is_serving, service) for path, service in HTTP_PATHS.items()}
        self._changed = asyncio.Event()
        self._stopping = False
        #: Whether the node has applied everything that was committed when it first heard from a leader.
        self.has_caught_up = False
        self._is_ready = False
        self._health_task: asyncio.Task[None] | None = None
        server = security.create_server(connection_limit())
        self._servers = [server]
        raft_pb2_grpc.add_PeersServicer_to_server(peers, server)  # type: ignore[no-untyped-call]
        storage_pb2_grpc.add_StorageServicer_to_server(storage, server)  # type: ignore[no-untyped-call]
        # A removed node no longer learns who the members are.
        relays = RelayService(
            server, lambda: {} if driver.was_removed else driver.membership.addresses, is_enabled=relay
        )
        driver.on_membership.append(lambda membership: relays.close_removed())
        admin_pb2_grpc.add_AdminServicer_to_server(admin, server)  # type: ignore[no-untyped-call]
        health_pb2_grpc.add_HealthServicer_to_server(self._health, server)
        described = (raft_pb2, storage_pb2, admin_pb2, health_pb2, reflection_pb2)
        full = [service.full_name for each in described for service in each.DESCRIPTOR.services_by_name.values()]
        described_by = reflection.aio.ReflectionServicer(full)  # type: ignore[attr-defined]
        reflection_pb2_grpc.add_ServerReflectionServicer_to_server(described_by, server)
        driver.on_role.append(lambda change: self._changed.set())
        driver.on_ready.append(self._changed.set)
        driver.on_membership.append(lambda membership: self._changed.set())

    def bind(self, address: str) -> int:
        """Bind to host:port and return the port. Port 0 picks a free port.

        Raises PortInUse if the port is taken.
        """
        port = self._servers[0].listen(address)
        self._servers += self._security.create_probe_servers(self._health)
        return port

    async def start(self) -> None:
        await self._set_health()
        for server in self._servers:
            await server.start()
        self._health_task = asyncio.create_task(self._update_health_forever(), name="raftstorage-health")

    async def become_ready(self, voting: asyncio.Event, on_caught_up: Callable[[], None]) -> None:
        """Report the Storage service as SERVING once this node has caught up and `voting` is set.

        The node has caught up when it has applied everything that was committed when it first heard from a leader.
        The status then stays SERVING, because a node that lags later or loses the leader can still serve reads.

        During a rolling update, Kubernetes stops the next pod as soon as this pod is ready. A node that starts
        without a leader cannot know which entries it has missed. If it counted as ready, the next pod to be
        stopped could hold the last copy of those entries.
        """
        await self._driver.read_barrier(math.inf)  # a single barrier: a retry would move the target forward
        self.has_caught_up = True
        on_caught_up()
        await voting.wait()
        self._is_ready = True
        self._changed.set()

    async def announce_stop(self) -> None:
        """Report NOT_SERVING from now on, so that no new clients connect."""
        self._stopping = True
        await self._set_health()

    async def stop(self, grace: float) -> None:
        """Stop the server, cancelling any calls that are still running after `grace` seconds."""
        if self._health_task is not None:
            self._health_task.cancel()
            await asyncio.gather(self._health_task, return_exceptions=True)
        await asyncio.gather(*(server.stop(grace) for server in self._servers))

    async def _update_health_forever(self) -> None:
        while True:
            await self._changed.wait()
            self._changed.clear()
            await self._set_health()

    async def _set_health(self) -> None:
        status = health_pb2.HealthCheckResponse
        for service, is_serving in self._assess_health().items():
            await self._health.set(service, status.SERVING if is_serving else status.NOT_SERVING)

    def _is_serving(self, service: str) -> bool:
        """Run a health check on the event loop, so that it fails while the loop is stalled."""
        result: Future[bool] = Future()
        try:
            self._loop.call_soon_threadsafe(lambda: result.set_result(self._assess_health()[service]))
            return result.result(HTTP_CHECK_TIMEOUT_SECONDS)
        except (TimeoutError, RuntimeError):  # the loop is stalled or closed
            return False

    def _assess_health(self) -> dict[str, bool]:
        is_alive = self._driver.running and not self._stopping
        return {
            "": is_alive,
            # A removed node receives no more updates.
            STORAGE: is_alive and self._is_ready and not self._driver.was_removed,
            LEADER: is_alive and self._driver.is_ready_leader,
        }
