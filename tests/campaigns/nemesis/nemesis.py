"""One nemesis run: start a cluster and clients, inject seeded faults, and check the clients' history."""

from __future__ import annotations

import contextlib
import itertools
import random
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path

from raftstorage.ops.drills.checker import longest_gap, percentile
from raftstorage.ops.local import ClusterError

from tests.campaigns.nemesis.clients import Workload
from tests.campaigns.nemesis.cluster import NemesisCluster
from tests.campaigns.nemesis.faults import (
    LEADER_CUTS,
    TIMEOUT_SECONDS,
    Fault,
    FaultInjector,
    NemesisError,
    draw,
    draw_damage,
    possible_kinds,
)
from tests.simulation.checks import CheckCounts
from tests.support.network import Namespaces

WARM_UP_COMMITS = 50  # commits before the first fault
RECOVERY_COMMITS = 10  # commits after each fault, before the next
HUNG_SECONDS = 120.0  # maximum wait for commits after a fault is healed


@dataclass
class Report:
    """Statistics of a run, with times in seconds.

    A gap is the longest time without an acknowledged commit between a fault and the first commits after it.
    """

    seed: int
    before: int = 0
    during: int = 0
    seconds: float = 0.0
    injected: Counter[str] = field(default_factory=Counter)
    gaps: list[float] = field(default_factory=list)
    fault_outcomes: list[str] = field(default_factory=list)
    checked: CheckCounts | None = None

    def gap(self, percent: float) -> float:
        return percentile(self.gaps, percent)

    def __str__(self) -> str:
        summary = ", ".join(f"{count} {kind}" for kind, count in sorted(self.injected.items()))
        return (
            f"seed {self.seed}: {self.before} commits before the faults, {self.during} during them, "
            f"{self.seconds:.0f} s; {self.injected.total()} faults: {summary}; no commit by anyone for "
            f"{self.gap(50):.2f} s p50, {self.gap(99):.2f} s p99, {max(self.gaps, default=0.0):.2f} s max; "
            f"{self.checked}{'; ' if self.fault_outcomes else ''}{', '.join(self.fault_outcomes)}"
        )


@dataclass(frozen=True)
class Plan:
    """Parameters of a run. `longest` limits a fault's seconds. `enough` commits must be acknowledged during
    faults. `pause` is the mean number of seconds between a client's transactions.
    """

    seed: int
    seconds: float
    nodes: int = 3
    clients: int = 4
    longest: float = 4.0
    enough: int = 50
    damage: bool = True
    pause: float = 0.01


class Run:
    """Injects faults one at a time into a cluster under load. `say` receives progress messages."""

    def __init__(self, cluster: NemesisCluster, workload: Workload, seed: int, log: Callable[[str], None]) -> None:
        self.cluster = cluster
        self.workload = workload
        self.faults = FaultInjector(cluster, workload)
        self.report = Report(seed)
        self._log = log
        self._began = time.monotonic()
        self._windows: list[tuple[float, float]] = []  # (injected, healed) times

    def warm_up(self) -> None:
        """Wait for the first commits. Raises NemesisError if there are too few."""
        if not self.workload.wait_commits(WARM_UP_COMMITS, TIMEOUT_SECONDS):
            raise NemesisError(
                f"less than {WARM_UP_COMMITS} commits in {TIMEOUT_SECONDS:g} s, without any fault{self._errors()}"
            )
        self.report.before = len(self.workload.acknowledged)

    def inject(self, fault: Fault) -> None:
        """Inject one fault, and wait until commits succeed again."""
        self._log(f"{time.monotonic() - self._began:7.2f} {fault}")
        started = time.monotonic()
        self.faults.inject(fault)
        over = time.monotonic()
        self.report.injected[fault.kind] += 1
        if fault.cut:
            self.report.injected[fault.cut] += 1
        if not self.workload.wait_commits(RECOVERY_COMMITS, HUNG_SECONDS):
            raise NemesisError(
                f"no {RECOVERY_COMMITS} commits within {HUNG_SECONDS:g} s after {fault}{self._errors()}"
            )
        self.faults.check_running()
        gap = longest_gap(sorted(self.workload.acknowledged), started, time.monotonic())
        self._log(f"{'':7} no commit by anyone for {gap:.2f} s")
        self.report.gaps.append(gap)
        self._windows.append((started, over))

    def finish(self) -> Report:
        """Heal all faults, stop the clients, and check the history and the nodes."""
        self.cluster.heal_all()
        self.faults.check_running()
        self.cluster.leader(timeout=TIMEOUT_SECONDS)
        if not self.workload.wait_commits(RECOVERY_COMMITS, HUNG_SECONDS):
            raise NemesisError(
                f"no {RECOVERY_COMMITS} commits within {HUNG_SECONDS:g} s after all{self._errors()}"
            )
        self.workload.stop()
        report = self.report
        report.checked = self.workload.check()
        self._check_nodes()
        times = self.workload.acknowledged
        report.during = sum(start <= at <= over for at in times for start, over in self._windows)
        report.seconds = time.monotonic() - self._began
        report.fault_outcomes = self.faults.outcomes
        return report

    def _check_nodes(self) -> None:
        """Check that all intact nodes converge, and that no node logged an unexpected error."""
        deadline = time.monotonic() + TIMEOUT_SECONDS
        never = threading.Event()
        while True:
            states = {i: self.cluster.status(i, TIMEOUT_SECONDS) for i in self.faults.intact}
            if len({(state.last_tid, state.objects, state.applied_index) for state in states.values()}) == 1:
                break
            if time.monotonic() > deadline:
                raise NemesisError(f"the nodes do not come to hold the same: {states}")
            never.wait(0.1)  # nodes do not push their applied index, so poll
        for i in range(len(self.cluster)):
            text = self.cluster.log_text(i)
            at = text.find("Traceback")
            if at >= 0 and i not in self.faults.may_log_errors:
                raise NemesisError(
                    f"node {i + 1} logged an unexpected error:\n{text[max(0, at - 2000) : at + 4000]}"
                )

    def _errors(self) -> str:
        return "".join(f"\n{error}" for error in self.workload.errors)


def run(plan: Plan, log: Callable[[str], None] = lambda line: None, directory: Path | None = None) -> Report:
    """Run `plan`. Raises AssertionError or ClusterError if a node, a client or a consistency check fails."""
    rng = random.Random(plan.seed)
    full = rng.randrange(plan.nodes)
    with start_run(plan, rng, log, directory, small_disks=(full,)) as running:
        running.warm_up()
        end = time.monotonic() + plan.seconds
        faults = draw(rng, plan.longest, possible_kinds())
        damage = draw_damage(rng, plan.nodes) if plan.damage else []
        for fault in itertools.takewhile(lambda _: time.monotonic() < end, faults):
            running.inject(fault)
        for fault in damage:
            running.inject(fault)
        report = running.finish()
    log(str(report))
    if report.during < plan.enough:
        raise NemesisError(f"only {report.during} of {plan.enough} commits during faults: the run says too little")
    return report


@contextlib.contextmanager
def start_run(
    plan: Plan,
    rng: random.Random,
    log: Callable[[str], None],
    directory: Path | None = None,
    *,
    small_disks: tuple[int, ...] = (),
) -> Iterator[Run]:
    """Start a cluster and its clients. An error in the block is annotated with the tail of each node's log."""
    with Namespaces(plan.nodes) as network, NemesisCluster(network, directory, small_disks=small_disks) as cluster:
        try:
            with Workload(cluster.addresses, plan.clients, rng, pause=plan.pause) as workload:
                yield Run(cluster, workload, plan.seed, log)
        except (AssertionError, ClusterError) as error:
            for i in range(plan.nodes):
                tail = "\n".join(cluster.log_text(i).splitlines()[-40:])
                error.add_note(f"--- seed {plan.seed}, node {i + 1}\n{tail}")
            raise


def partition_leader(
    plan: Plan, times: int, log: Callable[[str], None] = lambda line: None, directory: Path | None = None
) -> Report:
    """Like `run`, but partition the leader `times` times, cycling through `LEADER_CUTS`."""
    rng = random.Random(plan.seed)
    with start_run(plan, rng, log, directory) as running:
        running.warm_up()
        for number in range(times):
            seconds = rng.uniform(0.2, 1.0) * plan.longest
            kind = LEADER_CUTS[number % len(LEADER_CUTS)]
            running.inject(Fault(kind, seconds, rng.getrandbits(64), leader=True))
        return running.finish()
