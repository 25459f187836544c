"""Runs a drill: injects a fault repeatedly while real clients work, then verifies what the clients observed.

All drills share the same writers, readers, recovery wait and checks. The drills themselves are defined in
`scenarios`. A drill runs either on a new local cluster or, after confirmation, on a Helm release.
"""

from __future__ import annotations

import os
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Self, TypeVar

from raftstorage.ops.drills.checker import Operation, analyse, find_stale_reads, longest_gap, measure_gaps
from raftstorage.ops.drills.kubernetes import Release, parse_target
from raftstorage.ops.drills.kubernetes_api import from_kubeconfig, from_pod
from raftstorage.ops.drills.local import FaultInjectionCluster, FaultInjectionSite, LocalSite, TwoSites
from raftstorage.ops.drills.objects import ROOT_KEY
from raftstorage.ops.drills.results import InjectedFault, Limits, Outcome
from raftstorage.ops.drills.scenarios import Drill
from raftstorage.ops.drills.target import DrillTarget, Fault, transfer_leadership, wait_until_healthy
from raftstorage.ops.drills.workload import Readers, Writers, clear_database, prepare_database, read_marks
from raftstorage.ops.local import LocalCluster
from raftstorage.ops.output.errors import CommandError, require_node
from raftstorage.ops.output.progress import track_items
from raftstorage.proto.transport.tls import TLS_VARIABLE
from raftstorage.proto.util.text import format_count
from transaction.interfaces import TransientError

#: The number of commits that must be acknowledged between two steps of a drill.
COMMITS_BETWEEN_STEPS = 20
#: How long to wait for the cluster to be healthy before injecting a fault.
_HEALTHY_TIMEOUT_SECONDS = 60.0
OperationT = TypeVar("OperationT", bound=Operation)

ProgressCallback = Callable[[str], None]


@dataclass(frozen=True, slots=True)
class Load:
    """The client workload during a drill.

    `seconds_between` is the minimum interval between faults. `wait_timeout` is how long a client waits for a node.
    """

    writers: int = 4
    readers: int = 1
    seconds_between: float = 3.0
    wait_timeout: float = 30.0


@dataclass(frozen=True, slots=True)
class Period:
    """The time span and faults of one drill. Times use the same clock as `Ack`."""

    drill: Drill
    faults: tuple[InjectedFault, ...]
    begun: float
    ended: float


def choose_victims(drill: Drill, site: DrillTarget) -> Sequence[Sequence[str]]:
    """Return the groups of nodes that the drill's fault would hit now.

    Raises CommandError if the cluster is unhealthy, or would lose its majority.
    """
    state = wait_until_healthy(site, timeout=_HEALTHY_TIMEOUT_SECONDS)
    groups = drill.select_victims(state, site)
    for names in groups:
        state.check_majority(names)
    return groups


def run(drill: Drill, site: DrillTarget, load: Load, limits: Limits, log: Callable[[str], None]) -> Outcome:
    """Run one drill against `site`, and return its outcome.

    Raises CommandError if the cluster is unhealthy, would lose its majority, or does not recover.
    """
    choose_victims(drill, site)
    with DrillSession(site, load, log) as session:
        period = session.run_drill(drill)
        session.finish()
    return session.outcome(period, limits)


class DrillSession:
    """A context manager that keeps a cluster under client load while one or more drills run in sequence.

    The clients run from entry until `finish` is called. Their data is removed on exit.
    """

    def __init__(self, site: DrillTarget, load: Load, log: Callable[[str], None]) -> None:
        self._site = site
        self._load = load
        self._log = log
        self._committed: dict[str, list[str]] = {}

    def __enter__(self) -> Self:
        load, addresses = self._load, self._site.addresses
        with ExitStack() as stack:
            self._since = prepare_database(addresses, load.writers, load.wait_timeout)
            stack.callback(self._clear)
            logs = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="raftstorage-drill-")))
            given = addresses, load.wait_timeout, logs
            self._writers = stack.enter_context(Writers(load.writers, *given))
            self._readers = stack.enter_context(Readers(load.readers, *given, "snapshot"))
            self._linearizable_reader = stack.enter_context(Readers(1, *given, "linearizable"))
            self._client_groups = self._writers, self._readers, self._linearizable_reader
            for group in self._client_groups:
                group.wait_ready()
            for group in self._client_groups:
                group.wait_active()
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *exception: object) -> None:
        self._stack.close()

    def run_drill(self, drill: Drill) -> Period:
        """Inject the drill's fault `drill.times` times. Returns when all nodes have recovered."""
        begun = time.monotonic()
        self._writers.wait_commits(begun, max(COMMITS_BETWEEN_STEPS, self._load.writers))
        faults: list[InjectedFault] = []
        with track_items(drill.name, "rounds", drill.times) as advance:
            for _ in range(drill.times):
                self._run_round(drill, faults)
                advance()
        return Period(drill, tuple(faults), begun, time.monotonic())

    def _run_round(self, drill: Drill, faults: list[InjectedFault]) -> None:
        """Inject the fault into each group of victims in turn, and append the results to `faults`."""
        if drill.targets_leader and isinstance(self._site, Release):
            self._rotate_leader(Counter(name for fault in faults for name in fault.names))
        for names in choose_victims(drill, self._site):
            faults.append(self._inject_and_recover(drill, names))
            times = sorted(ack.acknowledged for ack in self._writers.acks)
            gap = longest_gap(times, faults[-1].begun, times[-1])
            summary = f"{faults[-1].description}, {faults[-1].leader} leads; no commit for {gap:.2f} s"
            self._log(f"{drill.name} {len(faults)}: {summary}")

    def _rotate_leader(self, hits: Counter[str]) -> None:
        """Transfer leadership to the voter that has been hit least often.

        Otherwise two nodes may take turns as the leader. Monitoring would report them as crash loops, and the
        other nodes would not be tested.
        """
        state = wait_until_healthy(self._site)
        successor = min(state.voters, key=hits.__getitem__)
        if hits[successor] < hits[state.leader]:
            transfer_leadership(self._site, successor)

    def _inject_and_recover(self, drill: Drill, names: Sequence[str]) -> InjectedFault:
        site, writers = self._site, self._writers
        voters = len(wait_until_healthy(site).voters)
        begun = time.monotonic()
        last_surviving_tid = site.inject(drill.fault, names)
        # Commits that began during the injection may have finished before the fault took effect.
        writers.wait_commits(time.monotonic(), COMMITS_BETWEEN_STEPS)
        _wait_until(begun + drill.min_fault_seconds)
        healed = time.monotonic()
        site.heal(drill.fault, names)
        after = wait_until_healthy(site, voters)
        recovered = time.monotonic()
        # Let the fully recovered cluster process some commits before the next fault.
        writers.wait_commits(recovered, COMMITS_BETWEEN_STEPS)
        _wait_until(begun + self._load.seconds_between)
        return InjectedFault(
            tuple(names), drill.fault.value, begun, healed, recovered, after.leader, last_surviving_tid
        )

    def finish(self) -> None:
        """Let the clients finish their current transactions, then read all commits back from the database."""
        for group in self._client_groups:
            group.stop()
        self._log(f"{len(self._writers.acks):,} commits acknowledged; verifying them")
        self._committed = read_marks(self._site.addresses, self._load.wait_timeout, self._since)

    def outcome(self, period: Period, limits: Limits) -> Outcome:
        """Return the outcome of one drill. Call `finish` first.

        Every commit of the session is verified, but only the commits and reads during `period` are plotted.
        """

        def during(answers: Sequence[OperationT]) -> tuple[OperationT, ...]:
            return tuple(each for each in answers if period.begun <= each.acknowledged <= period.ended)

        acks, reads = self._writers.acks, self._readers.recorded_reads
        linearizable_reads = self._linearizable_reader.recorded_reads
        times = [fault.begun for fault in period.faults]
        lost_with_site = {
            ack
            for ack in acks
            if ack.uid not in self._committed and any(fault.may_have_lost(ack) for fault in period.faults)
        }
        left = [ack for ack in acks if ack not in lost_with_site]
        return Outcome(
            drill=period.drill,
            commits=analyse(
                acks,
                times,
                self._committed,
                end=period.ended,
                seconds=period.ended - period.begun,
                writers=self._load.writers,
                retries=self._writers.retries,
                lost_with_site=lost_with_site,
            ),
            faults=period.faults,
            read_gaps=measure_gaps(reads, times, period.ended),
            wrong_reads=(
                *self._readers.wrong_reads,
                *self._linearizable_reader.wrong_reads,
                *find_stale_reads(linearizable_reads, left),
            ),
            limits=limits,
            acks=during(acks),
            reads=during([*reads, *linearizable_reads]),
            begun=period.begun,
        )

    def _clear(self) -> None:
        """Remove the drill's data. Transient errors are only reported, so that they do not mask a failure."""
        try:
            clear_database(self._site.addresses, self._load.wait_timeout)
        except TransientError as error:
            self._log(f"could not remove root()[{ROOT_KEY!r}] from the database: {error}")


def _wait_until(moment: float) -> None:
    time.sleep(max(0.0, moment - time.monotonic()))


def run_on_local_cluster(drill: Drill, load: Load, limits: Limits, log: ProgressCallback) -> Outcome:
    """Run the drill on a temporary local cluster."""
    require_node("raftstorage drill")
    os.environ.pop(TLS_VARIABLE, None)  # these TLS settings belong to a different cluster
    site: LocalSite | TwoSites
    if drill.fault in TwoSites.faults:
        site = TwoSites(LocalCluster(drill.nodes), LocalCluster(drill.nodes))
    elif drill.fault in LocalSite.faults:
        site = LocalSite(LocalCluster(drill.nodes), learner=drill.learner)
    else:
        site = FaultInjectionSite(FaultInjectionCluster(drill.nodes), learner=drill.learner)
    with site:
        log(f"{len(site.nodes())} nodes are running at {','.join(site.nodes().values())}")
        return run(drill, site, load, limits, log)


def run_on_release(
    drill: Drill,
    load: Load,
    limits: Limits,
    log: ProgressCallback,
    target: str,
    kubeconfig: Path | None,
    prompt: Callable[[str], str] | None,
) -> Outcome:
    """Describe what the drill will do to the Helm release `target`, ask for confirmation, and run the drill.

    `prompt` must return the release's name to confirm. If `prompt` is None, no confirmation is required. Raises
    CommandError if the drill is not confirmed or cannot run.
    """
    namespace, name, database = parse_target(target)
    if drill.fault not in Release.faults:
        raise CommandError(
            f"{drill.name} requires a local cluster: in Kubernetes, a drill can only kill nodes and delete "
            "pods and volume claims",
            2,
        )
    api = from_pod(os.environ) if kubeconfig is None else from_kubeconfig(kubeconfig)
    release = Release(api, namespace, name, database)
    plan = describe_plan(drill, release, choose_victims(drill, release), load)
    log(plan)
    if prompt is not None and prompt(f"Type the release's name, {name}, to continue: ") != name:
        raise CommandError("not confirmed; nothing was done")
    return run(drill, release, load, limits, log)


def describe_plan(drill: Drill, release: Release, groups: Sequence[Sequence[str]], load: Load) -> str:
    """Describe what the drill will kill, delete and store, for the confirmation prompt."""
    pods = ", then ".join(" and ".join(names) for names in groups)
    action = "deletes the pods of" if drill.fault is Fault.STOP else "sends SIGKILL to"
    disks = " Their volume claims and all data on them are then deleted." if drill.fault is Fault.LOSE_DISK else ""
    database = f"the database {release.database}" if release.database else "the database"
    times = "once" if drill.times == 1 else f"{drill.times} times, selecting the pods again each time"
    return (
        f"In release {release.name}, namespace {release.namespace}, this {action} "
        f"{drill.subject}, {times}. Currently selected: {pods}.{disks} "
        f"{format_count(load.writers, 'writer')} will commit to {database} under root()[{ROOT_KEY!r}]. "
        "That key is removed at the end, and the next pack reclaims the space."
    )
