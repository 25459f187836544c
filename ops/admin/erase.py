"""`raftstorage erase`: one node after another replaces the files that may hold removed data.

The rule: no node is rewritten unless every member is held, was verified, and has reported nothing since. The
leader comes last. Success needs a final inspection of all, because a Raft snapshot can bring old files back.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from contextlib import AsyncExitStack, aclosing, suppress
from dataclasses import dataclass, field
from typing import Any, Protocol

import grpc
import grpc.aio
from raftstorage.ops.admin.erase_copies import UntouchedCopy, list_untouched_copies
from raftstorage.ops.admin.members import list_members
from raftstorage.ops.admin.polling import error_status
from raftstorage.ops.admin.verify import UNREACHABLE_SECONDS
from raftstorage.ops.connect.clusters import admin_address
from raftstorage.proto import admin_pb2 as pb
from raftstorage.proto.transport.admin_channels import ReportedMember, open_admin_channel
from raftstorage.proto.transport.channels import ACCESS_DENIED_CODES, resolve_access
from raftstorage.proto.transport.errors import rpc_error
from raftstorage.proto.transport.tls import Access
from raftstorage.proto.util.futures import cancel_tasks
from raftstorage.proto.util.runners import run_blocking

#: A working node reports twice a second. One that is silent for this long has failed.
SILENCE_TIMEOUT_SECONDS = 60.0
RUN_ID_BYTES = 16
OTHER_RUN = "another `raftstorage erase` is running. Wait for it to end, or interrupt it"


@dataclass
class NodeResult:
    """One member's result. `error` says why the erasure stopped there, and what to do."""

    node_id: int
    address: str
    is_erased: bool = False
    error: str = ""

    def __str__(self) -> str:
        return f"node {self.node_id} at {self.address}"


@dataclass
class EraseResult:
    """The result of a run. For `unfinished_packs` and `kept_garbage`, see `EraseReport`."""

    nodes: list[NodeResult]
    unfinished_packs: dict[str, bool] = field(default_factory=dict)
    kept_garbage: dict[str, str] = field(default_factory=dict)
    untouched: list[UntouchedCopy] = field(default_factory=list)

    @property
    def ok(self) -> bool:
        return not self.unfinished_packs and all(node.is_erased and not node.error for node in self.nodes)


class Observer(Protocol):
    """Receives the progress of a run."""

    def on_start(self, result: EraseResult) -> None:
        """All members are held, and `result` has what is known about the earlier packs."""

    def on_progress(self, node: NodeResult, report: pb.EraseReport) -> None: ...

    def on_idle(self, node: NodeResult) -> None:
        """The node has completed an action."""


def erase_cluster(addresses: Sequence[str], timeout: float, observer: Observer) -> EraseResult:
    """Erase on all members. `timeout` limits each wait. Raises CommandError if no leader is found."""
    membership = list_members(addresses, min(timeout, SILENCE_TIMEOUT_SECONDS))
    known = dict.fromkeys([*addresses, *(member.address for member in membership.members)])
    nodes = []
    for member in membership.members:
        relays = [each for each in known if each != member.address]
        reported = ReportedMember(member.node_id, member.instance, relays)
        nodes.append(_Node(NodeResult(member.node_id, member.address), member.address, reported))
    return run_blocking(_Run(nodes, membership.leader_id, timeout, observer).run(resolve_access(None)))


def erase_directory(location: str, timeout: float, observer: Observer) -> EraseResult:
    """Erase in an "embedded:DIR" database, even while an application has it open."""
    with admin_address(location, "raftstorage erase") as address:
        node = _Node(NodeResult(1, location), address, None)
        return run_blocking(_Run([node], 0, timeout, observer).run(resolve_access(False)))


class _Stopped(Exception):
    """A node's `error` has stopped the run."""


class _Node:
    """The connection to one member. `member` is None for a directory's node.

    Attributes:
        report: The node's latest final report.
    """

    def __init__(self, result: NodeResult, address: str, member: ReportedMember | None) -> None:
        self.result = result
        self.member = member
        self.report = pb.EraseReport()
        self.stub: Any = None
        self._address = address
        self._run_id = os.urandom(RUN_ID_BYTES)  # differs by node, so a misdirected call is refused

    async def connect(self, access: Access | None, resources: AsyncExitStack) -> None:
        channel = await open_admin_channel(
            {self._address: self.member}, access, UNREACHABLE_SECONDS, call_seconds=SILENCE_TIMEOUT_SECONDS
        )
        await resources.enter_async_context(channel.resources)
        self.stub = channel.stub

    async def hold(self, wait_seconds: float, resources: AsyncExitStack) -> None:
        """Keep other runs away from the node until `resources` is closed."""
        request = pb.EraseRequest(action=pb.EraseRequest.BEGIN, run_id=self._run_id, wait_seconds=wait_seconds)
        reports = await resources.enter_async_context(aclosing(self.stub.Erase(request)))
        await self._read_result(reports, lambda report: None)
        resources.push_async_callback(cancel_tasks, [asyncio.create_task(_discard_reports(reports))])

    async def perform(self, request: pb.EraseRequest, observer: Observer) -> None:
        request.run_id = self._run_id
        async with aclosing(self.stub.Erase(request)) as reports:
            await self._read_result(reports, lambda report: observer.on_progress(self.result, report))
        observer.on_idle(self.result)

    async def _read_result(
        self, reports: AsyncIterator[pb.EraseReport], on_progress: Callable[[pb.EraseReport], None]
    ) -> None:
        while True:
            try:
                async with asyncio.timeout(SILENCE_TIMEOUT_SECONDS):
                    report = await anext(reports)
            except (TimeoutError, StopAsyncIteration):
                raise rpc_error("it has stopped responding", grpc.StatusCode.UNAVAILABLE) from None
            if report.done:
                self.report = report
                self.result.is_erased = report.is_erased
                return
            on_progress(report)

    async def attempt(self, call: Awaitable[object]) -> bool:
        """Await a call to this node, and return whether it has succeeded. Otherwise record why not."""
        try:
            await call
        except grpc.aio.AioRpcError as error:
            self.result.error = _explain_failure(error, self.result.address, is_member=self.member is not None)
            self.result.is_erased = False
            return False
        return True


class _Run:
    """One run over `nodes`, which are in the order of their ids."""

    def __init__(self, nodes: list[_Node], leader_id: int, timeout: float, observer: Observer) -> None:
        self._nodes = nodes
        self._leader_id = leader_id
        self._timeout = timeout
        self._observer = observer
        self._result = EraseResult([node.result for node in nodes])
        self._tids: dict[int, bytes] = {}
        #: The first digest of each database's state, and the node that has reported it.
        self._digests: dict[tuple[int, bytes], tuple[bytes, NodeResult]] = {}

    async def run(self, access: Access | None) -> EraseResult:
        async with AsyncExitStack() as resources:
            with suppress(_Stopped):
                await self._begin(access, resources)
                await self._erase_all()
                await self._confirm()
        self._collect_packs()
        return self._result

    async def _begin(self, access: Access | None, resources: AsyncExitStack) -> None:
        """Hold all members in the order of their ids, so that either of two simultaneous runs gets them all."""
        await asyncio.gather(*(node.attempt(node.connect(access, resources)) for node in self._nodes))
        reached = [node for node in self._nodes if not node.result.error]
        if reached:  # The barrier of each hold then ensures that every node has these transactions.
            await reached[0].attempt(self._read_tids(reached[0]))
        for node in reached:
            if not node.result.error:
                await node.attempt(node.hold(self._timeout, resources))
            if node.result.error == OTHER_RUN:
                break
        self._stop_on_error()
        self._collect_packs()
        self._observer.on_start(self._result)

    async def _read_tids(self, node: _Node) -> None:
        reply = await node.stub.Databases(pb.DatabasesRequest(read_barrier=True), timeout=SILENCE_TIMEOUT_SECONDS)
        self._tids = {each.number: each.last_tid for each in reply.databases}

    async def _erase_all(self) -> None:
        await self._perform(self._nodes, pb.EraseRequest.INSPECT)
        await self._verify(self._nodes)
        for node in sorted(self._nodes, key=lambda node: node.result.node_id == self._leader_id):
            await self._perform(self._nodes, pb.EraseRequest.INSPECT)
            await self._perform([node], pb.EraseRequest.REWRITE)
            await self._verify([node])

    async def _verify(self, nodes: Sequence[_Node]) -> None:
        """Verify the nodes, and compare their digests with all earlier ones, including their own."""
        await self._perform(nodes, pb.EraseRequest.VERIFY)
        for node in nodes:
            for each in node.report.digests:
                digest, first = self._digests.setdefault((each.number, each.state), (each.digest, node.result))
                if digest != each.digest:
                    node.result.error = (
                        f"its data differs from what {first} had at the start. Run `raftstorage verify --all`"
                    )
        self._stop_on_error()

    async def _confirm(self) -> None:
        await self._perform(self._nodes, pb.EraseRequest.INSPECT)
        statuses: list[pb.StatusReply] = []

        async def read_status(node: _Node) -> None:
            request = pb.StatusRequest(databases=True)
            statuses.append(await node.stub.Status(request, timeout=SILENCE_TIMEOUT_SECONDS))

        await asyncio.gather(*(node.attempt(read_status(node)) for node in self._nodes))
        self._add_new_members(peer for status in statuses for peer in status.peers)
        self._result.untouched = list_untouched_copies(statuses, [node.report for node in self._nodes])

    def _add_new_members(self, peers: Iterable[pb.PeerStatus]) -> None:
        for peer in peers:
            if all(node.node_id != peer.node_id for node in self._result.nodes):
                error = "it has joined meanwhile, and may have received the removed data. Erase again"
                self._result.nodes.append(NodeResult(peer.node_id, peer.address, error=error))

    async def _perform(self, nodes: Sequence[_Node], action: pb.EraseRequest.Action) -> None:
        await asyncio.gather(
            *(
                node.attempt(node.perform(pb.EraseRequest(action=action, tids=self._tids), self._observer))
                for node in nodes
            )
        )
        self._stop_on_error()

    def _stop_on_error(self) -> None:
        if any(node.result.error for node in self._nodes):
            raise _Stopped

    def _collect_packs(self) -> None:
        reports, result = [node.report for node in self._nodes], self._result
        result.unfinished_packs = dict(
            sorted(each for report in reports for each in report.unfinished_packs.items())
        )
        result.kept_garbage = dict(sorted(each for report in reports for each in report.kept_garbage.items()))


def _explain_failure(error: grpc.aio.AioRpcError, address: str, *, is_member: bool) -> str:
    code, reason = error.code(), error_status(error, address).error
    if code is grpc.StatusCode.ABORTED:
        return OTHER_RUN
    if code is grpc.StatusCode.UNIMPLEMENTED:
        return "its release cannot erase. Upgrade it, and erase again"
    if code in (grpc.StatusCode.FAILED_PRECONDITION, grpc.StatusCode.INVALID_ARGUMENT):
        return str(error.details())
    if code in ACCESS_DENIED_CODES:
        return f"it has refused this caller ({reason}). Use the role operator"
    if not is_member:
        return f"the database was closed during the run ({reason}). Erase again"
    return f"it is down or cut off ({reason}). Start it, or remove it from the cluster, and erase again"


async def _discard_reports(reports: AsyncIterator[pb.EraseReport]) -> None:
    """Read a hold's reports. If the hold ends, the node refuses the run's next call."""
    with suppress(grpc.aio.AioRpcError):
        async for _report in reports:
            pass
