"""Finds the leader, and calls its Admin service."""

from __future__ import annotations

import re
import time
from abc import abstractmethod
from collections.abc import Container, Sequence
from functools import partial
from typing import Any

import grpc
import grpc.aio
from raftstorage.client.cluster.admin_call import AdminCall, FailedRound
from raftstorage.node.diagnostics.status import NodeStatus, group_by_cluster, leader_of, list_replies
from raftstorage.ops.admin.change_outcomes import Outcome, decide_outcome, is_transferred
from raftstorage.ops.admin.polling import MAX_RESAMPLES, StatusClient, find_unqueried_members
from raftstorage.ops.output.errors import CommandError
from raftstorage.proto import admin_pb2 as pb
from raftstorage.proto.transport.admin_channels import WRONG_NODE
from raftstorage.proto.transport.errors import NotSent, rpc_error
from typing_extensions import override

#: The first pause between two searches for the leader.
POLL_SECONDS = 0.2
#: How long a search waits for silent nodes before it continues with the others.
SILENT_NODE_SECONDS = 2.0
#: While a change has no response, the other members are asked at this interval whether they have a new leader.
WATCH_SECONDS = 1.0
#: How long a new leader may take to hear from all members.
NEW_LEADER_SECONDS = 2.0
_RETRYABLE_CODES = (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED)
#: Part of a follower's refusal of a change, in all releases.
_NOT_LEADER = "is not the leader"
#: The refusals that an election causes. Released nodes distinguish them from final refusals only by their text.
_ELECTION_REFUSAL = re.compile(
    r"node \d+ is (not the leader|\S+; leader is)|the leader is new|the node is stopping"
    r"|leadership (is being transferred|was lost)"
)
#: The refusals by a leader that has not heard from a member. They are final unless the leader is new.
_PROGRESS_REFUSAL = re.compile(r"no majority|node \d+ (has not responded|has not caught up|is too far behind)")
#: gRPC status codes that mean the request was rejected and nothing was changed.
REJECTION_CODES = frozenset(
    {
        grpc.StatusCode.FAILED_PRECONDITION,
        grpc.StatusCode.NOT_FOUND,
        grpc.StatusCode.INVALID_ARGUMENT,
        grpc.StatusCode.UNIMPLEMENTED,
        grpc.StatusCode.PERMISSION_DENIED,
    }
)


class NoLeader(CommandError):
    """No leader was found through the given addresses."""


class NotFound(CommandError):
    """The leader does not know the member or the database that a request names. `details` are its words."""

    def __init__(self, details: str | None) -> None:
        super().__init__(f"refused: {details}")
        self.details = details


def call_leader(
    addresses: Sequence[str], timeout: float, method: str, request: Any, *, read_only: bool = False
) -> Any:
    """Call a method of the leader's Admin service, and return the response.

    Raises CommandError if the leader rejects the request or does not respond.

    The call continues with the next leader until `timeout` seconds have passed. A `read_only` call follows a read
    barrier, so that a deposed leader cannot answer it. A change is repeated only if it was not sent, if it was
    refused because of an election, or if `decide_outcome` finds that an election has discarded it.
    """
    return (_LeaderRead if read_only else _LeaderChange)(addresses, timeout, method, request).run()


class _LeaderCall(AdminCall[Any]):
    """Queries all given nodes in each round, so that a mix of clusters is noticed, and calls only the leader."""

    def __init__(self, addresses: Sequence[str], timeout: float, method: str, request: Any) -> None:
        super().__init__(timeout, POLL_SECONDS)
        self._method, self._request = method, request
        self._client = StatusClient(addresses, poll_seconds=SILENT_NODE_SECONDS)
        self._min_seconds = max(min(timeout, SILENT_NODE_SECONDS), POLL_SECONDS)
        self._has_leader = False
        self._rounds = 0
        #: The status of the first leader that was sent a change. Its peers can lead to its successor.
        self._first_leader = pb.StatusReply()

    def run(self) -> Any:
        with self._client:
            return super().run()

    @override
    def _try_round(self) -> Any:
        self._has_leader = False
        self._rounds += 1
        given = self._client.query(self._choose_read_seconds())
        _require_one_cluster(given)
        statuses = given + self._query_members(
            find_unqueried_members(given, leaders=True), group_by_cluster(given)
        )
        if leader_of(statuses) is None:
            statuses += self._query_peers(self._first_leader, skip={each.address for each in statuses})
        if (leader := leader_of(statuses)) is None or leader.reply is None:
            self._client.disconnect([each.address for each in statuses])
            return FailedRound(
                "; ".join(f"{each.address}: {each.error or _describe_known_leader(each)}" for each in statuses),
                is_denied=all(each.denied for each in given),
                needs_pause=not any(each.is_pending for each in statuses),
            )
        self._has_leader = True
        result = self._call(leader.address, leader.reply)
        self._client.close()  # another round needs new connections
        return result

    def _query_members(self, addresses: Sequence[str], clusters: Container[str]) -> list[NodeStatus]:
        """Query addresses that the nodes of `clusters` have reported."""
        statuses = self._client.query(self._choose_read_seconds(), addresses)
        return [_reject_stranger(self._client, each, clusters) for each in statuses]

    def _query_peers(self, node: pb.StatusReply, skip: Container[str]) -> list[NodeStatus]:
        peers = [each.address for each in node.peers if each.address and each.address not in skip]
        return self._query_members(peers, {node.cluster_id})

    def _choose_read_seconds(self) -> float:
        return self._choose_attempt_seconds(self._min_seconds)

    @override
    def _create_error(self, last: FailedRound) -> Exception:
        if last.is_denied:
            return CommandError(f"all nodes denied access ({last.reasons})", 2)
        return (
            CommandError(last.reasons) if self._has_leader else NoLeader(f"no leader was found ({last.reasons})")
        )

    def _read(self, address: str, leader: pb.StatusReply, method: str, request: Any) -> Any:
        """Return the leader's response after a read barrier, or a FailedRound."""
        seconds = self._choose_read_seconds()
        try:
            return _read_after_barrier(self._client, address, leader.node_id, method, request, seconds)
        except grpc.aio.AioRpcError as error:
            return _require_retryable(address, error)

    @abstractmethod
    def _call(self, address: str, leader: pb.StatusReply) -> Any:
        """Call the node that has just called itself the leader. Returns the response, or a FailedRound."""


class _LeaderRead(_LeaderCall):
    @override
    def _call(self, address: str, leader: pb.StatusReply) -> Any:
        return self._read(address, leader, self._method, self._request)


class _LeaderChange(_LeaderCall):
    """A membership change or a leadership transfer."""

    def __init__(self, addresses: Sequence[str], timeout: float, method: str, request: Any) -> None:
        super().__init__(addresses, timeout, method, request)
        # The failure and the term of the latest copy whose outcome is unknown.
        self._failure, self._sent_term = "", 0
        self._new_leaders: dict[int, float] = {}  # by term: until when the leader counts as new

    @override
    def _call(self, address: str, leader: pb.StatusReply) -> Any:
        if not self._first_leader.node_id:
            self._first_leader = leader
        request, before = self._request, self._first_leader
        if leader.cluster_id != before.cluster_id:
            raise CommandError(
                f"{address} now belongs to another cluster: give the addresses of only one cluster", 2
            )
        is_transfer = isinstance(request, pb.TransferLeaderRequest)
        # Even after a refusal, a second transfer without a target could return leadership to the first leader.
        if self._failure or (
            is_transfer and leader.term > before.term and is_transferred(request, before, leader)
        ):
            members = self._read(address, leader, "Members", pb.MembersRequest())
            if isinstance(members, FailedRound):
                return members
            match decide_outcome(request, before, self._sent_term, leader, members):
                case Outcome.DONE:
                    return pb.TransferLeaderReply(leader_id=leader.node_id) if is_transfer else members
                case Outcome.PENDING:
                    return FailedRound("a membership change is still in progress")
                case Outcome.UNKNOWN:
                    raise self._create_error(FailedRound(self._failure))
        try:
            return self._send(address, leader)
        except grpc.aio.AioRpcError as error:
            return self._record_failure(address, leader.term, error)

    def _send(self, address: str, leader: pb.StatusReply) -> Any:
        """Send the change. Repeat it if a follower refuses it, because a gRPC proxy chooses a backend per call."""

        def require_same_leader() -> None:
            peers = list_replies(self._query_peers(leader, skip={address}))
            if any(each.term > leader.term and each.leader_id not in (0, leader.node_id) for each in peers):
                raise rpc_error("the node has not responded, and is no longer the leader")

        def send_once() -> Any:
            seconds, watch = max(self._seconds_left, self._min_seconds), (WATCH_SECONDS, require_same_leader)
            return self._client.call_connected(address, self._method, self._request, seconds, watch)

        for _ in range(MAX_RESAMPLES):
            try:
                return send_once()
            except grpc.aio.AioRpcError as error:
                if error.code() not in REJECTION_CODES or _NOT_LEADER not in (error.details() or ""):
                    raise
        return send_once()

    def _record_failure(self, address: str, term: int, error: grpc.aio.AioRpcError) -> FailedRound:
        """Record that a copy of the change has failed. Raises CommandError if the failure is final."""
        reason, details = _describe_failure(address, error), error.details() or ""
        is_refused = error.code() in REJECTION_CODES
        if is_refused and _PROGRESS_REFUSAL.match(details) and self._may_be_new_leader(term):
            return FailedRound(reason)
        if isinstance(error, NotSent) or (is_refused and (_ELECTION_REFUSAL.match(details) or not self._failure)):
            return _require_retryable(address, error)
        # The refusal of a second copy proves nothing: a node that the first copy invited may just have joined.
        self._failure, self._sent_term = reason, term
        return FailedRound(reason)

    def _may_be_new_leader(self, term: int) -> bool:
        now = time.monotonic()
        return self._rounds > 1 and now < self._new_leaders.setdefault(term, now + NEW_LEADER_SECONDS)

    @override
    def _may_have_changed(self) -> bool:
        return bool(self._failure)

    @override
    def _create_error(self, last: FailedRound) -> Exception:
        error = super()._create_error(last)
        if not self._failure:
            return error
        reasons = "; then ".join(dict.fromkeys([self._failure, str(error)]))
        return CommandError(f"{reasons}; check `raftstorage member list` before retrying")


def _require_retryable(address: str, error: grpc.aio.AioRpcError) -> FailedRound:
    """Return the failure of a call that has changed nothing. Raises CommandError if no retry can help."""
    if error.code() is grpc.StatusCode.NOT_FOUND:
        raise NotFound(error.details())
    if error.code() not in _RETRYABLE_CODES and not _ELECTION_REFUSAL.match(error.details() or ""):
        raise CommandError(_describe_failure(address, error))
    return FailedRound(_describe_failure(address, error))


def _describe_failure(address: str, error: grpc.aio.AioRpcError) -> str:
    prefix = "refused" if error.code() in REJECTION_CODES else f"{address}: {error.code().name}"
    return f"{prefix}: {error.details()}"


def _reject_stranger(client: StatusClient, status: NodeStatus, clusters: Container[str]) -> NodeStatus:
    """Return `status`, or an error if the node that responded at a member's address is not that member."""
    reply = status.reply
    if reply is None or (reply.cluster_id in clusters and status.address not in client.misdirected):
        return status
    return NodeStatus(status.address, None, f"the member's address {WRONG_NODE}")


def _describe_known_leader(status: NodeStatus) -> str:
    leader = status.reply.leader_id if status.reply is not None else 0
    return f"follows node {leader}" if leader else "has no leader"


def _require_one_cluster(statuses: Sequence[NodeStatus]) -> None:
    """Raise CommandError if the nodes belong to different clusters, rather than guess which cluster was meant."""
    found = group_by_cluster(statuses)
    if len(found) > 1:
        description = "; ".join(f"cluster {cluster} at {', '.join(where)}" for cluster, where in found.items())
        raise CommandError(
            f"the nodes belong to {len(found)} clusters ({description}): give the addresses of only one cluster", 2
        )


def _read_after_barrier(
    client: StatusClient, leader: str, leader_id: int, method: str, request: Any, seconds: float
) -> Any:
    """Call a method once a majority has confirmed that the leader has every commit. Raises AioRpcError."""

    def is_from_leader(reply: Any) -> bool:
        return bool(reply.node_id == leader_id)

    client.read_connected(leader, "Databases", pb.DatabasesRequest(read_barrier=True), seconds, is_from_leader)
    if method != "Members":
        return client.read_connected(leader, method, request, seconds, is_from_leader)
    # A MembersReply does not identify its sender, and a gRPC proxy may send the call to a lagging follower.
    status = client.read_connected(leader, "Status", pb.StatusRequest(), seconds, is_from_leader)
    return client.read_connected(leader, method, request, seconds, partial(_has_same_members, status))


def _has_same_members(leader: pb.StatusReply, reply: pb.MembersReply) -> bool:
    """Return whether `reply` lists the membership that the leader's status shows."""
    peers = {(each.node_id, each.address, each.member_role) for each in leader.peers if each.member_role}
    others = {(each.node_id, each.address, each.role) for each in reply.members if each.node_id != leader.node_id}
    return (reply.leader_id, reply.joint, reply.level, others) == (
        leader.node_id,
        leader.joint,
        leader.level,
        peers,
    )
