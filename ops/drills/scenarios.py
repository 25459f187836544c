"""The catalogue of drills: which fault each drill injects, and into which nodes."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from raftstorage.ops.drills.target import ClusterState, DrillTarget, Fault
from raftstorage.ops.output.errors import CommandError

#: Selects groups of victim nodes. A fault hits all nodes of a group simultaneously, one group after another.
VictimSelector = Callable[[ClusterState, DrillTarget], Sequence[Sequence[str]]]


def _select_leader(state: ClusterState, site: DrillTarget) -> Sequence[Sequence[str]]:
    return [[state.leader]]


@dataclass(frozen=True, slots=True)
class Drill:
    """The definition of a drill.

    Attributes:
        summary: A one-line description for `--help`.
        method: How the fault is produced, and whether it is real or simulated.
        subject: A description of the victims, for messages.
        select_victims: Selects the victims. May raise CommandError.
        min_fault_seconds: The minimum duration of each fault.
    """

    name: str
    summary: str
    method: str
    fault: Fault
    subject: str = "the leader"
    select_victims: VictimSelector = _select_leader
    nodes: int = 3
    learner: bool = False
    times: int = 3
    min_fault_seconds: float = 0.0

    @property
    def targets_leader(self) -> bool:
        """Whether the victims depend on which node is the leader."""
        return self.select_victims in (_select_leader, _select_leader_zone)


def _select_each_node(state: ClusterState, site: DrillTarget) -> Sequence[Sequence[str]]:
    """Select each node in turn, from last to first, as a rolling update of a StatefulSet does."""
    return [[name] for name in sorted((*state.voters, *state.learners), reverse=True)]


def _select_standby(state: ClusterState, site: DrillTarget) -> Sequence[Sequence[str]]:
    if not state.learners:
        raise CommandError("there is no standby to kill: all nodes are voters", 2)
    return [state.learners[:1]]


def _select_leader_zone(state: ClusterState, site: DrillTarget) -> Sequence[Sequence[str]]:
    zones = site.zones()
    if len(set(zones.values())) < 2:
        raise CommandError(
            f"this drill requires at least two zones, but all nodes are in one zone, {zones[state.leader]}", 2
        )
    return [[name for name in site.nodes() if zones[name] == zones[state.leader]]]


def _select_site(state: ClusterState, site: DrillTarget) -> Sequence[Sequence[str]]:
    return [[site.zones()[state.leader]]]


_KILL_METHOD = (
    "The fault is real: SIGKILL. Killed nodes restart once commits resume, or when Kubernetes restarts them."
)

DRILLS = (
    Drill(
        name="kill-leader",
        summary="Kill the leader while clients are writing.",
        method=_KILL_METHOD,
        fault=Fault.KILL,
        times=5,
    ),
    Drill(
        name="pause-leader",
        summary="Freeze the leader's process for a few seconds, leaving its connections open.",
        method="The fault is real: SIGSTOP, followed by SIGCONT.",
        fault=Fault.PAUSE,
        min_fault_seconds=3.0,
    ),
    Drill(
        name="partition",
        summary="Partition the leader from its peers for a few seconds. Clients can still reach every node.",
        method="The fault is real: the nodes communicate through proxies, which stop forwarding data.",
        fault=Fault.PARTITION,
        min_fault_seconds=3.0,
    ),
    Drill(
        name="slow-disk",
        summary="Slow down the leader's disk for a few seconds.",
        method="The fault is simulated inside the leader's process: each log sync takes 0.2 s longer.",
        fault=Fault.SLOW_DISK,
        min_fault_seconds=5.0,
    ),
    Drill(
        name="full-disk",
        summary="Make the leader's disk appear full for a few seconds.",
        method="The fault is simulated: the leader's process sees no free disk space, but no write fails.",
        fault=Fault.FULL_DISK,
        min_fault_seconds=5.0,
    ),
    Drill(
        name="lose-disk",
        summary="Kill the leader and delete its data, so that it rejoins as a new member.",
        method="The fault is real: the data directory or the pod's volume claim is deleted.",
        fault=Fault.LOSE_DISK,
    ),
    Drill(
        name="rolling-restart",
        summary="Restart the nodes one at a time, waiting for each to catch up.",
        method="The fault is real: SIGTERM, or pod deletion with the normal grace period.",
        fault=Fault.STOP,
        subject="each node in turn",
        select_victims=_select_each_node,
        times=1,
    ),
    Drill(
        name="zone-loss",
        summary="Kill all nodes in the leader's zone simultaneously.",
        method=f"{_KILL_METHOD} In a local cluster, the nodes are assigned to three zones round-robin.",
        fault=Fault.KILL,
        subject="all nodes in the leader's zone",
        select_victims=_select_leader_zone,
        nodes=5,
    ),
    Drill(
        name="lost-standby",
        summary="Kill a hot standby (a non-voting node).",
        method=_KILL_METHOD,
        fault=Fault.KILL,
        subject="a standby",
        select_victims=_select_standby,
        learner=True,
    ),
)

WATCH = Drill(
    name="watch",
    summary="Check a running cluster while you cause a fault yourself.",
    method="The drill injects nothing: stop a node, pull a cable or switch sites while its clients run.",
    fault=Fault.EXTERNAL,
    subject="faults",
)

#: Drills that require a secondary site. Their clients are configured with the addresses of both sites.
SITE_DRILLS = (
    Drill(
        name="site-loss",
        summary="Destroy the primary site, promote the secondary, and report the commits that were lost.",
        method="The fault is real: SIGKILL, deletion of all data, and a forced promotion. A new cluster then "
        "becomes the secondary site. The results include neither an operator's reaction time nor WAN "
        "latency.",
        fault=Fault.LOSE_SITE,
        subject="the site",
        select_victims=_select_site,
        times=1,
    ),
    Drill(
        name="site-change",
        summary="Switch over to the secondary site as planned, then switch back.",
        method="The switchover is real: it uses the promote and follow commands. The results do not include "
        "WAN latency.",
        fault=Fault.SWITCHOVER,
        subject="the site",
        select_victims=_select_site,
        times=2,
    ),
)
