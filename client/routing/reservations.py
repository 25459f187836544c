"""The requests that reserve objects at the leader, without any I/O. See `Reserve` in storage.proto."""

from __future__ import annotations

from raftstorage.client.routing.retry import Call, Context, Flow, Response, Send, Step, StreamLost
from raftstorage.proto import storage_pb2 as pb

#: A retry holds its objects for this multiple of the failed attempt's duration, within these bounds. The leader
#: applies the operator's limit as well.
HOLD_FACTOR, MIN_HOLD_SECONDS, MAX_HOLD_SECONDS = 4, 0.5, 600.0
#: How often a waiting reservation checks that its leader is still responsive.
LEADER_CHECK_SECONDS = 0.25


def choose_hold_seconds(attempt_seconds: float) -> float:
    return min(max(MIN_HOLD_SECONDS, HOLD_FACTOR * attempt_seconds), MAX_HOLD_SECONDS)


def reserve_flow(context: Context, request: pb.Reserve) -> Flow:
    """Send `request` to the leader once, and return its `reserved` response, or else an empty event.

    A reservation is only a hint, so the flow never waits for an election, and never fails.
    """
    table, clock = context.table, context.clock
    leader, deadline = table.leader(), clock() + request.wait_ms / 1000
    if leader is None:
        return pb.Event()
    send: Send | None = Send(leader.address, Call("reserve", request))
    while (
        table.leader() is leader and leader.connected and not leader.suspect and (left := deadline - clock()) > 0
    ):
        outcome = yield Step(send, min(left, LEADER_CHECK_SECONDS))
        send = None
        if isinstance(outcome, Response) and outcome.event.HasField("reserved"):
            return outcome.event
        if isinstance(outcome, Response | StreamLost):
            break
    return pb.Event()
