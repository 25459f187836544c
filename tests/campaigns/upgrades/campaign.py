"""A rolling upgrade and downgrade between two releases, while clients of both releases run."""

from __future__ import annotations

import contextlib
import os
import random
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from unittest import mock

from raftstorage.client import ClientStorage
from raftstorage.ops.local import ClusterError
from raftstorage.proto.transport.tls import TLS_VARIABLE

from tests.campaigns.nemesis.clients import Workload
from tests.campaigns.upgrades.clients import BLOB, Task, TransactionTiming, content
from tests.campaigns.upgrades.imports import Imports
from tests.campaigns.upgrades.jobs import Jobs
from tests.campaigns.upgrades.processes import MixedCluster, WorkloadProcess
from tests.simulation.checks import CheckCounts
from tests.simulation.history import History
from tests.support.membership import eventually, transfer_leadership, wait_until_settled
from tests.support.released import Release

#: Timeout for any step of a node or client on a busy machine.
TIMEOUT_SECONDS = 120.0
BLOBS = 2

Log = Callable[[str], None]


@dataclass(frozen=True)
class Plan:
    """Parameters of a run.

    Each release's clients make `commits` commits between two steps. With `back`, the nodes are also downgraded, as
    far as the feature level allows. With `jobs`, the old release also backs up, offloads and replicates, and
    both releases import.
    """

    old: Release
    new: Release
    tls: bool = False
    clients: int = 2
    commits: int = 20
    seed: int = 0
    back: bool = True
    jobs: bool = False


@dataclass
class Report:
    """The result of a run. `steps` has each step's start time, and `turns` the transactions of each release's
    clients.
    """

    checked: CheckCounts
    steps: Sequence[tuple[float, str]]
    turns: Sequence[tuple[Release, Sequence[TransactionTiming]]]

    def __str__(self) -> str:
        return "\n".join(self._lines())

    def _lines(self) -> Iterator[str]:
        for release, turns in self.turns:
            yield f"{release.name}'s clients: {len(turns):,} transactions"
            for client in sorted({timing.client for timing in turns}):
                longest = max(
                    (timing for timing in turns if timing.client == client), key=lambda timing: timing.seconds
                )
                yield f"  client {client} waited {longest.seconds:.2f} s at most, as {self._step(longest)}"
            for error, count in Counter(timing.error for timing in turns if timing.error).most_common():
                yield f"  {count} refused with {error}"
        yield str(self.checked)

    def _step(self, timing: TransactionTiming) -> str:
        return next((name for at, name in reversed(self.steps) if at <= timing.begun + timing.seconds), "it began")


class Campaign:
    """The steps of an upgrade, which are applied to `cluster` while the workloads run."""

    def __init__(
        self, cluster: MixedCluster, workloads: Sequence[WorkloadProcess], commits: int, log: Log
    ) -> None:
        self.cluster = cluster
        self.workloads = workloads
        self.steps: list[tuple[float, str]] = []
        self._commits = commits
        self._log = log
        self._begun = time.monotonic()

    def step(self, name: str) -> None:
        now = time.monotonic()
        self.steps.append((now, name))
        self._log(f"{now - self._begun:7.2f} {name}")

    def work(self) -> None:
        """Wait until the clients of both releases have made more commits."""
        for workload in self.workloads:
            workload.more(self._commits, TIMEOUT_SECONDS)

    def move(self, nodes: Sequence[int], release: Release) -> None:
        """Restart each node with `release` and make it the leader. If there are several, also kill the first as
        leader.
        """
        for i in nodes:
            self.step(f"node {i + 1} stopped, to run {release.name}")
            code = self.cluster.stop(i)
            assert code == 0, f"node {i + 1} exited with status {code}"
            self.work()
            self.cluster.releases[i] = release
            self._start(i)
            transfer_leadership(self.cluster, i)
            self.work()
            if i is nodes[0] and len(nodes) > 1:
                self._kill_leader()

    def _kill_leader(self) -> None:
        leader = self.cluster.leader(timeout=TIMEOUT_SECONDS)
        self.step(f"node {leader + 1} of {self.cluster.releases[leader].name} was killed, leading")
        self.cluster.kill(leader)
        self.work()
        self._start(leader)

    def _start(self, i: int) -> None:
        """Start node i and wait until it has caught up, as an operator would."""
        self.step(f"node {i + 1} started with {self.cluster.releases[i].name}")
        self.cluster.start(i)
        latest = max(self.cluster.status(j, TIMEOUT_SECONDS).commit_index for j in range(3))
        eventually(
            lambda: self.cluster.status(i, TIMEOUT_SECONDS).applied_index >= latest,
            f"node {i + 1} to catch up",
            TIMEOUT_SECONDS,
        )

    def refused(self, i: int, release: Release) -> None:
        """Check that node i refuses to start with a release too old for the feature level, and recovers
        afterwards.
        """
        self.step(f"node {i + 1} refused {release.name}")
        now = self.cluster.releases[i]
        self.cluster.stop(i)
        self.cluster.releases[i] = release
        try:
            self.cluster.start(i)
        except ClusterError as error:
            self._log(str(error).splitlines()[-1])
        else:
            raise AssertionError(f"node {i + 1} runs {release.name}, too old for the cluster's level")
        self.cluster.releases[i] = now
        self._start(i)
        self.work()

    def same(self) -> None:
        """Check that all nodes converge, and that none logged an unexpected error."""

        def states() -> bool:
            found = [self.cluster.status(i, TIMEOUT_SECONDS) for i in range(3)]
            return len({(each.last_tid, each.objects, each.applied_index) for each in found}) == 1

        eventually(states, "all nodes to have the same state", TIMEOUT_SECONDS)
        for i in range(3):
            text = self.cluster.log_path(i).read_text()
            at = text.find("Traceback")
            assert at < 0, f"node {i + 1} logged an unexpected error:\n{text[max(0, at - 2000) : at + 4000]}"


def run(plan: Plan, directory: Path, log: Log) -> Report:
    """Run `plan`. Raises AssertionError or ClusterError if a node, a client or a consistency check fails."""
    old, new = plan.old, plan.new
    levels = old.level(), new.level()
    assert levels[0] <= levels[1], f"{new.name} is too old for what {old.name} writes"
    rng = random.Random(plan.seed)
    with contextlib.ExitStack() as stack:
        store = directory / "store"
        store.mkdir()
        options = {"blob_store": str(store)} if plan.jobs else {}
        cluster = MixedCluster(old, tls=plan.tls, directory=directory / "cluster", **options)
        if cluster.certificates is not None:
            shown = {TLS_VARIABLE: str(cluster.certificates.operator)}
            stack.enter_context(mock.patch.dict(os.environ, shown))
        stack.enter_context(cluster)
        witness, blobs = _prepare_objects(cluster.addresses, rng)
        jobs = Jobs(stack, old, cluster.addresses, store, directory) if plan.jobs else None
        imports = Imports(stack, (old, new), cluster.addresses, directory) if plan.jobs else None
        workloads = []
        for number, release in enumerate((old, new), 1):
            made = witness.objects
            oid_groups = (made.registers, made.accounts, made.lists, blobs)
            task = Task(number, cluster.addresses, plan.clients, rng.getrandbits(64), *oid_groups)
            workloads.append(stack.enter_context(WorkloadProcess(release, directory / f"crowd-{number}", task)))
        campaign = Campaign(cluster, workloads, plan.commits, log)
        campaign.step("all began")
        campaign.work()
        campaign.move((0, 1), new)
        if plan.back and levels[0] < levels[1]:  # a downgrade is possible until the last node is upgraded
            campaign.move((0,), old)
            campaign.move((0,), new)
        campaign.move((2,), new)
        wait_until_settled(cluster, levels[1])
        if plan.back and levels[0] < levels[1]:
            campaign.refused(1, old)
        elif plan.back:
            campaign.move((0, 1, 2), old)
        turns = []
        campaign.step("all ended")
        for workload in workloads:
            seen = workload.finish(TIMEOUT_SECONDS)
            witness.history.events.extend(seen.events)
            twice = witness.objects.allocated_oids & seen.made
            assert not twice, f"oids {twice} were allocated twice"
            witness.objects.allocated_oids |= seen.made
            turns.append((workload.release, seen.turns))
        if imports is not None:
            log(imports.check())
        if jobs is not None:
            log(jobs.check(TIMEOUT_SECONDS))
        campaign.same()
        checked = witness.check()
        _check_blobs(cluster.addresses, witness.history, directory / "blobs")
    return Report(checked, campaign.steps, turns)


def _prepare_objects(addresses: str, rng: random.Random) -> tuple[Workload, list[bytes]]:
    """Create the shared objects. Return the stopped workload that created them, and oids for blobs."""
    with Workload(addresses, 1, rng) as workload:
        pass
    storage = ClientStorage(addresses)
    blobs = [storage.new_oid() for _ in range(BLOBS)]
    storage.close()
    return workload, blobs


def _check_blobs(addresses: str, history: History, directory: Path) -> None:
    """Check the content of every revision of every blob."""
    storage = ClientStorage(addresses, blob_dir=directory)
    for commit in history.commits():
        for oid, data in commit.writes.items():
            if commit.tid is not None and data is not None and data.startswith(BLOB):
                with storage.openCommittedBlobFile(oid, commit.tid) as file:
                    assert file.read() == content(data), (
                        f"blob {oid.hex()} of {commit.tid.hex()} has the wrong content"
                    )
    storage.close()
