"""`raftstorage verify`: every node reads its whole database as of one transaction; the results are compared."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any

import grpc
from raftstorage.node.diagnostics.status import leader_of
from raftstorage.ops.admin.members import list_members
from raftstorage.ops.admin.polling import CHANNEL_OPTIONS, ClusterPoller, StatusClient, error_status
from raftstorage.ops.admin.status_json import scalar_fields
from raftstorage.ops.output.errors import CommandError
from raftstorage.proto import admin_pb2 as pb
from raftstorage.proto import admin_pb2_grpc
from raftstorage.proto.transport.channels import CommandAccess, describe_rpc_error
from raftstorage.proto.transport.forwarder import ReportedMember, member_channel

#: The delay before retrying a node that lags or is packing.
RETRY_SECONDS = 0.5
#: A node that does not respond within this time is considered unreachable.
UNREACHABLE_SECONDS = 3.0
#: When a progress report is this late and the node responds on a new connection, the old connection is replaced.
OVERDUE_SECONDS = 4.0
_RETRYABLE_CODES = (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.RESOURCE_EXHAUSTED, grpc.StatusCode.CANCELLED)


@dataclass
class NodeResult:
    """One node's result. `error` explains why the node could not be verified, and is empty if it was."""

    node_id: int
    address: str
    report: pb.VerifyReport = field(default_factory=pb.VerifyReport)
    problems: list[str] = field(default_factory=list)
    error: str = ""
    #: Identifies the node, and lists its relays. None for a directory's node.
    member: ReportedMember | None = None

    @property
    def is_intact(self) -> bool:
        return self.report.done and not self.problems and not self.error


@dataclass
class VerifyResult:
    """The results of all nodes. `differences` has one message for each difference between nodes."""

    tid: bytes
    nodes: list[NodeResult]
    differences: list[str]

    @property
    def ok(self) -> bool:
        return not self.differences and all(node.is_intact for node in self.nodes)


def verify(
    addresses: Sequence[str],
    *,
    database: str = "",
    tid: bytes | None,
    references: bool,
    timeout: float,
    progress: Callable[[Sequence[NodeResult]], object] = lambda nodes: None,
) -> VerifyResult:
    """Verify a database on all members concurrently, as of `tid` or of the leader's latest transaction.

    A node is abandoned after `timeout` seconds without a progress report. Raises CommandError if no leader is
    found.
    """
    members = list_members(addresses, min(timeout, 30.0)).members
    # Query the status even if `tid` is given, because older nodes would ignore the name of the database.
    last = _last_tid(addresses, database, timeout)
    known = dict.fromkeys([*addresses, *(member.address for member in members)])
    nodes = []
    for member in members:
        reported = ReportedMember(
            member.node_id, member.instance, [each for each in known if each != member.address]
        )
        nodes.append(NodeResult(member.node_id, member.address, member=reported))
    request = pb.VerifyRequest(tid=tid or last, references=references, database=database)
    return _verify_nodes(nodes, request, timeout, progress)


def verify_directory(
    address: str,
    *,
    tid: bytes | None,
    references: bool,
    timeout: float,
    progress: Callable[[Sequence[NodeResult]], object] = lambda nodes: None,
) -> VerifyResult:
    """Verify an "embedded:DIR" database, even while an application has it open.

    Takes the same options as `verify`. Errors from opening the directory are propagated.
    """
    with ClusterPoller(address) as directory:
        (status,) = directory.poll(timeout)
        if status.reply is None:
            raise CommandError(f"{address} does not respond: {status.error}")
        node = NodeResult(status.reply.node_id, status.address)
        request = pb.VerifyRequest(tid=tid or status.reply.last_tid, references=references)
        verdict = _verify_nodes([node], request, timeout, progress, access=False)
    node.address = address
    return verdict


def _verify_nodes(
    nodes: list[NodeResult],
    request: pb.VerifyRequest,
    timeout: float,
    progress: Callable[[Sequence[NodeResult]], object],
    access: CommandAccess = None,
) -> VerifyResult:
    threads = [
        threading.Thread(target=_verify_node, args=(node, request, timeout, access), daemon=True) for node in nodes
    ]
    for thread in threads:
        thread.start()
    for thread in threads:
        while thread.is_alive():
            thread.join(0.2)
            progress(nodes)
    return VerifyResult(request.tid, nodes, _compare_digests(nodes))


def _last_tid(addresses: Sequence[str], database: str, timeout: float) -> bytes:
    with StatusClient(addresses, database=database) as client:
        leader = leader_of(client.query(min(timeout, 5.0)))
        if leader is not None and leader.reply is not None:
            return leader.reply.last_tid
        found = [status.reply.last_tid for status in client.query(min(timeout, 5.0)) if status.reply is not None]
    if not found:
        raise CommandError("no node responds")
    return max(found)


def _verify_node(
    node: NodeResult, request: pb.VerifyRequest, timeout: float, access: CommandAccess = None
) -> None:
    """Verify one node, and store the result in `node`. Retries while the node lags, packs or restarts."""
    unreachable_at = time.monotonic() + min(timeout, UNREACHABLE_SECONDS)
    pause, overdue = threading.Event(), OVERDUE_SECONDS
    while problem := _probe(node, access):
        if time.monotonic() > unreachable_at:
            node.error = problem
            return
        pause.wait(RETRY_SECONDS)
    deadline = time.monotonic() + timeout
    while True:
        try:
            for report in _stream_reports(node, request, timeout, overdue, access):
                node.report = report
                node.problems += report.problems
                node.error = ""
                deadline = time.monotonic() + timeout
            return
        except grpc.RpcError as error:
            code, details = describe_rpc_error(error, node.address, access)
            node.error = str(details) if code is grpc.StatusCode.FAILED_PRECONDITION else f"{code.name}: {details}"
            node.problems.clear()
            node.report = pb.VerifyReport()
            if code is grpc.StatusCode.CANCELLED:
                overdue *= 2  # the node may just report slowly
            if code not in _RETRYABLE_CODES or time.monotonic() > deadline:
                return
        pause.wait(RETRY_SECONDS)


def _stream_reports(
    node: NodeResult, request: pb.VerifyRequest, timeout: float, overdue: float, access: CommandAccess
) -> Iterator[pb.VerifyReport]:
    """Yield a node's progress reports.

    Raises grpc.RpcError after `timeout` seconds without a report, or after `overdue` seconds if the node responds
    on a new connection.
    """
    with member_channel(node.address, node.member, CHANNEL_OPTIONS, access) as channel:
        call = admin_pb2_grpc.AdminStub(channel).Verify(request)  # type: ignore[no-untyped-call]
        reported_at, ended = time.monotonic(), threading.Event()

        def cancel_when_dead() -> None:
            silent_since = 0.0  # the `reported_at` after which the node has responded on a new connection
            while not ended.wait(min(1.0, timeout)):
                since = reported_at
                if silent_since == since or time.monotonic() - since > timeout:
                    call.cancel()
                    return
                if time.monotonic() - since > overdue and not _probe(node, access):
                    silent_since = since

        threading.Thread(target=cancel_when_dead, daemon=True).start()
        try:
            for report in call:
                reported_at = time.monotonic()
                yield report
        finally:
            ended.set()


def _probe(node: NodeResult, access: CommandAccess) -> str:
    """Return why a node does not respond on a new connection, or "" if it does."""
    try:
        with member_channel(node.address, node.member, CHANNEL_OPTIONS, access) as channel:
            stub = admin_pb2_grpc.AdminStub(channel)  # type: ignore[no-untyped-call]
            stub.Identify(pb.IdentifyRequest(), timeout=UNREACHABLE_SECONDS)
    except grpc.RpcError as error:
        if error.code() is not grpc.StatusCode.UNIMPLEMENTED:  # an embedded node responds with this code
            return error_status(error, node.address, access).error
    return ""


def _compare_digests(nodes: Sequence[NodeResult]) -> list[str]:
    """Compare the nodes' digests, which are equal on intact nodes that have applied the same pack."""
    differences = []
    finished = [node for node in nodes if node.report.done and node.report.digest]
    for packed in sorted({node.report.packed for node in finished}):
        digests: dict[bytes, list[int]] = {}
        for node in finished:
            if node.report.packed == packed:
                digests.setdefault(node.report.digest, []).append(node.node_id)
        if len(digests) > 1:
            sides = " versus ".join(f"nodes {', '.join(map(str, ids))}" for ids in digests.values())
            differences.append(f"the data differs between nodes: {sides}")
    if len({node.report.packed for node in finished}) > 1:
        differences.append("a pack ran during the verification, so not all nodes could be compared: verify again")
    return differences


def as_json(verdict: VerifyResult) -> dict[str, Any]:
    """Convert the results to a JSON-serializable dict."""
    return {
        "ok": verdict.ok,
        "tid": verdict.tid.hex(),
        "differences": verdict.differences,
        "nodes": [
            {
                "node_id": node.node_id,
                "address": node.address,
                **scalar_fields(node.report),
                "problems": node.problems,
                "error": node.error,
            }
            for node in verdict.nodes
        ],
    }
