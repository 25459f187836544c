"""The admin service of an embedded node, which lets CLI commands inspect a directory that is in use."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import aclosing
from functools import cached_property
from typing import TYPE_CHECKING, Any

from raftstorage.node.datadir.disk_space import DiskWatcher, SpaceLevel
from raftstorage.node.datadir.identity import NodeIdentity
from raftstorage.node.embedded.service import LocalService
from raftstorage.node.membership.members import MembershipManager
from raftstorage.node.monitoring.metrics import NodeMetrics
from raftstorage.node.replica.driver import Driver
from raftstorage.node.replica.erasure import ErasureParts
from raftstorage.node.versions import VERSIONS
from raftstorage.proto import admin_pb2 as pb
from raftstorage.proto import admin_pb2_grpc

if TYPE_CHECKING:
    from raftstorage.node.service.admin.service import AdminService


class EmbeddedAdminService(admin_pb2_grpc.AdminServicer):
    """The admin service without the membership operations, because other nodes cannot reach an embedded node."""

    def __init__(
        self,
        driver: Driver,
        identity: NodeIdentity,
        members: MembershipManager,
        disk: DiskWatcher,
        storage: LocalService,
        metrics: NodeMetrics,
        erasure: ErasureParts,
    ) -> None:
        self._node = driver, identity, members
        self._disk = disk
        self._storage = storage
        self._metrics = metrics
        self._erasure = erasure

    @cached_property
    def _full_service(self) -> AdminService:
        """The full admin service.

        It is imported on the first request, because most applications never receive one.
        """
        from raftstorage.node.service.admin.service import AdminService, StatusSources

        members, disk, storage = self._node[2], self._disk, self._storage
        sources = StatusSources(
            sessions=self._metrics.connected_sessions,
            problems=lambda: [*members.problems(), *filter(None, [disk.problem()])],
            disk=lambda: (disk.gauge.space.free, disk.gauge.reserve),
            is_out_of_space=lambda: disk.level is not SpaceLevel.AMPLE,
            services={0: storage},
            memory=self._metrics.memory_bytes,
            erasure=self._erasure,
        )
        return AdminService(*self._node, VERSIONS, sources)

    async def Status(self, request: pb.StatusRequest, context: Any) -> pb.StatusReply:  # noqa: N802 - generated name
        return await self._full_service.Status(request, context)

    async def Verify(self, request: pb.VerifyRequest, context: Any) -> AsyncIterator[pb.VerifyReport]:  # noqa: N802
        async with aclosing(self._full_service.Verify(request, context)) as reports:
            async for report in reports:
                yield report

    async def Erase(self, request: pb.EraseRequest, context: Any) -> AsyncIterator[pb.EraseReport]:  # noqa: N802
        async with aclosing(self._full_service.Erase(request, context)) as reports:
            async for report in reports:
                yield report

    async def Clients(self, request: pb.ClientsRequest, context: Any) -> pb.ClientsReply:  # noqa: N802
        return await self._full_service.Clients(request, context)

    async def Databases(self, request: pb.DatabasesRequest, context: Any) -> pb.DatabasesReply:  # noqa: N802
        return await self._full_service.Databases(request, context)

    async def EndClient(self, request: pb.EndClientRequest, context: Any) -> pb.EndClientReply:  # noqa: N802
        return await self._full_service.EndClient(request, context)
