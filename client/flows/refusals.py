"""What a refusal means for a call: when to retry, and which error to raise at the call's deadline. Pure."""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

from raftstorage.proto import storage_pb2 as pb

from .bodies import Body
from .cluster_errors import (
    ClientDisconnected,
    ClusterError,
    CommitOutcomeUnknown,
    NotTakenOver,
    RequestRefused,
    StorageBusy,
    StorageFull,
)

if TYPE_CHECKING:
    from .policy import ReplicaTable

#: The node is overloaded, or its disk is nearly full: it may accept the call later.
TOO_MUCH = frozenset({pb.BUSY, pb.STORAGE_FULL})
#: The leader does not hold the vote that it should finish: it never had it, or the vote's lease has expired. The
#: whole transaction has to be sent again, and is checked for conflicts again.
NO_VOTE = frozenset({pb.UNKNOWN_VOTE, pb.LEASE_EXPIRED})
#: A request refused with one of these has changed nothing, and never will.
NOTHING_DONE = TOO_MUCH | NO_VOTE | {pb.NOT_LEADER, pb.READ_ONLY}


#: Calls whose names users do not know.
_IN_WORDS = {
    "vote": "a commit",
    "finish": "a commit",
    "commit": "a commit",
    "allocate_oids": "a request for new objects",
    "blob_chunk": "a blob",
}


class Random(Protocol):
    def random(self) -> float: ...


def rest_seconds(failure: pb.Failure, random: Random) -> float:
    """The pause that the node asks for, and up to half of it more, so that clients do not return all at once."""
    return failure.retry_after_ms / 1000 * (1 + random.random() / 2)


def refused(failure: pb.Failure, kind: str, table: ReplicaTable | None = None) -> Exception:
    """The error of a call to the leader whose deadline passes after this refusal. `kind`: the call's."""
    kind = _IN_WORDS.get(kind, kind)
    if failure.reason == pb.STORAGE_FULL:
        leader = None if table is None else table.leader()
        by = "" if leader is None else f" by {leader.address}"
        return StorageFull(f"{kind} was refused{by}: {failure.message}")
    if failure.reason == pb.BUSY:
        return StorageBusy(f"{kind} was refused: {failure.message}")
    if failure.reason == pb.READ_ONLY:
        return RequestRefused(failure)
    return ClientDisconnected(f"no leader answered {kind} in time{_no_leader(table) if table is not None else ''}")


def waited(event: pb.Event) -> pb.Event | None:
    """The answer to a vote that was aborted, if it says why it was not decided before; else None."""
    if event.failure.reason not in TOO_MUCH:
        return None
    if event.failure.message.startswith("given up:"):  # of a leader of an earlier version, which names no object
        event.failure.message = "it waited, most likely for an object that another transaction holds"
    return event


def unanswered(kind: str, table: ReplicaTable, at_least: bytes = b"") -> ClientDisconnected:
    """The error of a call to any replica with `at_least` that had no answer by its deadline."""
    behind = [each.address for each in table.connected() if each.applied < at_least and not each.suspect]
    lagging = "".join(f"; {address} has not applied transaction {at_least.hex()} yet" for address in behind)
    return ClientDisconnected(f"no replica answered {kind} in time{lagging}{_out_of_reach(table)}")


def unreached(table: ReplicaTable) -> str:
    """Each replica that is not connected, and why."""
    lost = [replica for replica in table.replicas.values() if not replica.connected]
    return ", ".join(f"{replica.address} ({replica.trouble or 'no answer yet'})" for replica in lost)


def _no_leader(table: ReplicaTable) -> str:
    """Why the leader does not answer, as the end of a message; empty: nothing is wrong with it."""
    leader = table.leader()
    if leader is None:
        return f"{': the nodes in reach know of no leader' if table.connected() else ''}{_out_of_reach(table)}"
    if leader.connected:
        return f": node {table.leader_id} leads at {leader.address}, and is silent" if leader.suspect else ""
    why = leader.trouble or "no answer yet"
    return f": node {table.leader_id} leads at {leader.address}, which cannot be reached: {why}"


def _out_of_reach(table: ReplicaTable) -> str:
    """The same for each replica."""
    silent = [f"; {each.address} is silent" for each in table.connected() if each.suspect]
    lost = [each for each in table.replicas.values() if not each.connected and each.trouble]
    return "".join([*silent, *(f"; {each.address} cannot be reached: {each.trouble}" for each in lost)])


class Attempts(dict[int, pb.Failure | None]):
    """The refusals of the requests that one call to the leader has sent, by the requests' numbers from 1 on. None:
    the request was never sent. One that is missing has no answer."""

    def may_succeed(self, latest: int) -> bool:
        """Whether a request was sent, and not refused for certain. `latest`: the number of the latest one; 0:
        there was none."""
        return latest > sum(failure is None or failure.reason in NOTHING_DONE for failure in self.values())

    def error(self, latest: int, kind: str, table: ReplicaTable) -> Exception:
        """The error to raise at the deadline."""
        while latest in self and self[latest] is None:
            latest -= 1
        return refused(self.get(latest) or pb.Failure(), kind, table)


def once_sent(
    error: ClusterError, transaction_id: bytes = b"", body: Body = b"", era: int | None = None
) -> ClusterError:
    """What ends a commit in place of `error` after a request that may have succeeded. Only a node's refusal says
    for certain that nothing was changed."""
    if isinstance(error, RequestRefused | NotTakenOver | CommitOutcomeUnknown):
        return error
    text = f"the commit was sent, and may have succeeded: {error}"
    return CommitOutcomeUnknown(text, transaction_id, body, era)
