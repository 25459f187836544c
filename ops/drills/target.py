"""The interface of a cluster that a drill runs against, the kinds of faults, and cluster health checks."""

from __future__ import annotations

import enum
import time
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Protocol

from raftstorage.node.diagnostics.status import NodeStatus, has_quorum, leader_of, list_replies
from raftstorage.ops.admin.leader import call_leader
from raftstorage.ops.admin.polling import StatusClient
from raftstorage.ops.output.errors import CommandError
from raftstorage.proto import admin_pb2 as pb
from raftstorage.proto.util.text import format_count

#: The timeout for a cluster to recover, or for a pack to finish. A node may need a full copy of the data.
RECOVERY_TIMEOUT_SECONDS = 300.0
#: The slowest expected rate at which nodes check a Raft snapshot before and after its transfer.
MIN_CHECK_BYTES_PER_SECOND = 8 << 20
_COPY_POLL_SECONDS = 10.0
_POLL_SECONDS = 0.2
_STATUS_TIMEOUT_SECONDS = 1.0
_TRANSFER_TIMEOUT_SECONDS = 30.0
#: A node that lags by at most this much counts as caught up. A lagging node delays commits if the quorum needs it.
_MAX_LAG_SECONDS = 0.5
#: A restarted node has its whole log, but cannot serve as the leader until it has applied that log again.
_MAX_UNAPPLIED_ENTRIES = 1000


class Fault(enum.Enum):
    """A kind of fault. The value describes what happens to the victim, and is used in messages."""

    KILL = "killed (SIGKILL)"
    LOSE_DISK = "killed (SIGKILL), its disk lost"
    STOP = "stopped gracefully"
    PAUSE = "paused"
    PARTITION = "partitioned from the other nodes"
    SLOW_DISK = "given a slow disk"
    FULL_DISK = "given a full disk"
    LOSE_SITE = "killed (SIGKILL), all disks lost"
    SWITCHOVER = "demoted in a planned switchover"
    EXTERNAL = "observed"


class DrillTarget(Protocol):
    """A running cluster into which a drill can inject faults."""

    @property
    def addresses(self) -> str:
        """The addresses for clients: the part of a raftstorage:// URI after the scheme."""

    def nodes(self) -> Mapping[str, str]:
        """Return each node's address by name. A name stays the same when the process, disk or node id changes."""

    def zones(self) -> Mapping[str, str]:
        """Return each node's zone by name. Raises CommandError if a zone is unknown."""

    def inject(self, fault: Fault, names: Sequence[str]) -> bytes | None:
        """Inject the fault into all of the named nodes simultaneously.

        If the fault can lose commits, returns the tid of the last commit that survived the fault. Otherwise
        returns None.
        """

    def heal(self, fault: Fault, names: Sequence[str]) -> None:
        """Remove the fault. On return, stopped nodes are running again, but may not have caught up yet."""


@dataclass(frozen=True, slots=True)
class ClusterState:
    """The membership and health of a cluster.

    `voters` and `learners` hold node names, and `voters` includes the leader. `problems` is empty if the cluster
    is healthy.
    """

    leader: str
    voters: tuple[str, ...]
    learners: tuple[str, ...]
    problems: tuple[str, ...]

    def check_majority(self, victims: Collection[str]) -> None:
        """Raise CommandError unless a majority of the voters remains without `victims`."""
        left = [name for name in self.voters if name not in victims]
        if 2 * len(left) <= len(self.voters):
            raise CommandError(
                f"without {', '.join(victims)} there is no majority: {len(left)} of {len(self.voters)} voters "
                "would be left. Add voters, or choose another drill",
                2,
            )


def query_state(site: DrillTarget) -> ClusterState:
    """Query the status of every node, and return the state of the cluster."""
    nodes = site.nodes()
    with StatusClient(list(nodes.values())) as client:
        responses = client.query(_STATUS_TIMEOUT_SECONDS)
    found = leader_of(responses)
    if found is None or found.reply is None or not has_quorum(responses):
        denials = [each.describe_failure(name) for name, each in zip(nodes, responses, strict=True) if each.denied]
        return ClusterState("", (), (), tuple(denials) or ("there is no leader with a quorum",))
    leader = found.reply
    statuses = dict(zip(nodes, responses, strict=True))
    roles = {peer.node_id: peer.member_role or "voter" for peer in leader.peers} | {leader.node_id: "voter"}
    names = {status.reply.node_id: name for name, status in statuses.items() if status.reply is not None}

    def having(role: str) -> tuple[str, ...]:
        return tuple(sorted(names[node] for node, each in roles.items() if each == role and node in names))

    problems = [why for name, status in statuses.items() for why in _node_problems(name, status, leader, roles)]
    for peer in leader.peers:
        name = names.get(peer.node_id, f"node {peer.node_id}")
        if not peer.connected:
            problems.append(f"{name} is not connected")
        elif peer.lag_seconds > _MAX_LAG_SECONDS:
            problems.append(f"{name} is {peer.lag_seconds:.1f} s behind")
    problems += ["a membership change is in progress"] if leader.joint else []
    return ClusterState(names[leader.node_id], having("voter"), having("learner"), tuple(problems))


def transfer_leadership(site: DrillTarget, name: str) -> None:
    """Make the voter `name` the leader. Raises CommandError if the transfer fails."""
    with StatusClient([site.nodes()[name]]) as client:
        (status,) = client.query(_TRANSFER_TIMEOUT_SECONDS)
    if status.reply is None:
        raise CommandError(status.describe_failure(name))
    request = pb.TransferLeaderRequest(to_node=status.reply.node_id)
    call_leader(list(site.nodes().values()), _TRANSFER_TIMEOUT_SECONDS, "TransferLeader", request)


def _node_problems(
    name: str, status: NodeStatus, leader: pb.StatusReply, roles: Mapping[int, str]
) -> Iterator[str]:
    reply = status.reply
    if reply is None:
        yield status.describe_failure(name)
    elif reply.node_id not in roles:
        yield f"{name} is not a member"
    elif (reply.term, reply.leader_id) != (leader.term, leader.node_id):
        yield f"{name} does not follow the leader"
    elif (unapplied := leader.commit_index - reply.applied_index) > _MAX_UNAPPLIED_ENTRIES:
        yield f"{name} has not applied {unapplied:,} log entries yet"


class RecoveryTimer:
    """The timeout for nodes to recover, which starts again whenever a node has received more of a Raft snapshot.

    Nodes report no progress while they check a snapshot, so the timeout also grows with the database's size.
    """

    def __init__(self, site: DrillTarget) -> None:
        self.timeout = RECOVERY_TIMEOUT_SECONDS
        self._site = site
        self._advanced_at = self._polled_at = time.monotonic()
        self._received: dict[int, int] = {}  # bytes by node id

    def has_expired(self) -> bool:
        now = time.monotonic()
        if now - self._polled_at >= _COPY_POLL_SECONDS:
            self._polled_at = now
            with StatusClient(list(self._site.nodes().values())) as client:
                replies = list_replies(client.query(_STATUS_TIMEOUT_SECONDS))
            for reply in replies:
                size = max(reply.database_bytes, reply.snapshot.total_bytes)
                self.timeout = max(self.timeout, RECOVERY_TIMEOUT_SECONDS + size / MIN_CHECK_BYTES_PER_SECOND)
                if reply.snapshot.bytes > self._received.get(reply.node_id, 0):
                    self._advanced_at = now
                self._received[reply.node_id] = reply.snapshot.bytes
        return now - self._advanced_at > self.timeout


def wait_until_healthy(
    site: DrillTarget, voters: int = 0, timeout: float = RECOVERY_TIMEOUT_SECONDS
) -> ClusterState:
    """Wait until all nodes follow one leader and have caught up, and at least `voters` of them are voters.

    Raises CommandError after `timeout` seconds.
    """
    deadline = time.monotonic() + timeout
    while True:
        state = query_state(site)
        problems = state.problems
        if not problems and len(state.voters) < voters:
            problems = (f"the cluster has {format_count(len(state.voters), 'voter')}, expected {voters}",)
        if not problems:
            return state
        if time.monotonic() > deadline:
            raise CommandError(f"the cluster is not healthy after {timeout:.0f} s: {'; '.join(problems)}")
        time.sleep(_POLL_SECONDS)  # poll, because nodes do not announce that they have caught up
