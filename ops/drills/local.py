"""Drill targets on this machine: a single cluster, or a primary and a secondary site. No fault requires root."""

from __future__ import annotations

import subprocess
import time
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Self

from raftstorage.ops.child import spawn_module
from raftstorage.ops.drills.fault_injection import FULL, SLOW
from raftstorage.ops.drills.proxy import Network
from raftstorage.ops.drills.target import RECOVERY_TIMEOUT_SECONDS, Fault
from raftstorage.ops.local import LocalCluster
from raftstorage.ops.output.errors import CommandError
from typing_extensions import override

#: The nodes of a local cluster are assigned to these zones round-robin.
ZONES = ("a", "b", "c")
#: The delay that a slow disk adds to each sync.
SLOW_SYNC_SECONDS = 0.2

#: How long `promote` waits for a response from the destroyed site.
PROMOTE_TIMEOUT_SECONDS = 2.0
_POLL_SECONDS = 0.2


def _node_name(i: int) -> str:
    return f"node {i + 1}"


def _node_index(name: str) -> int:
    return int(name.removeprefix("node ")) - 1


def describe_exit(cluster: LocalCluster, i: int) -> str:
    """Describe the unexpected exit of node `i`, with its exit code and last log line."""
    code = cluster.wait_exit(i)
    last = cluster.log_path(i).read_text(errors="replace").splitlines()[-1:]
    return f"node {cluster.node_id(i)} exited unexpectedly with exit code {code}: {''.join(last)}"


class LocalSite:
    """A `DrillTarget` that kills, stops and pauses the nodes of a local cluster.

    As a context manager, it starts and stops `cluster`. If `learner` is true, it adds one non-voting node.
    """

    #: The faults that this target supports.
    faults = frozenset({Fault.KILL, Fault.LOSE_DISK, Fault.STOP, Fault.PAUSE})

    def __init__(self, cluster: LocalCluster, *, learner: bool = False) -> None:
        self.cluster = cluster
        self._learner = learner
        self._started = ExitStack()

    def __enter__(self) -> Self:
        with ExitStack() as stack:
            self._start(stack)
            self._started = stack.pop_all()
        return self

    def __exit__(self, *exception: object) -> None:
        self._started.close()

    def _start(self, stack: ExitStack) -> None:
        """Start the cluster, and register its shutdown with `stack`."""
        stack.enter_context(self.cluster)
        if self._learner:
            self.cluster.grow(learner=True)

    @property
    def addresses(self) -> str:
        return self.cluster.addresses

    def nodes(self) -> Mapping[str, str]:
        return {_node_name(i): self.cluster.address(i) for i in self.cluster.members}

    def zones(self) -> Mapping[str, str]:
        return {name: ZONES[i % len(ZONES)] for i, name in enumerate(self.nodes())}

    def inject(self, fault: Fault, names: Sequence[str]) -> None:
        for i in map(_node_index, names):
            match fault:
                case Fault.STOP:
                    self.cluster.stop(i)
                case Fault.PAUSE:
                    self.cluster.pause(i)
                case _:
                    self.cluster.kill(i)
        if fault is Fault.LOSE_DISK:
            for i in map(_node_index, names):
                self.cluster.lose_disk(i)

    def heal(self, fault: Fault, names: Sequence[str]) -> None:
        """Remove the fault.

        Raises CommandError if a node other than the victims has exited, because restarting it would hide the
        crash.
        """
        for name in self.nodes():
            if name not in names and not self.cluster.is_running(_node_index(name)):
                raise CommandError(describe_exit(self.cluster, _node_index(name)))
        if fault is not Fault.PAUSE:
            self.cluster.start_all()
            return
        for i in map(_node_index, names):
            self.cluster.resume(i)


class FaultInjectionCluster(LocalCluster):
    """A local cluster whose nodes run under `fault_injection` and connect to each other through `network`."""

    network: Network

    def fault_directory(self, i: int) -> Path:
        """Return the directory whose files control the disk faults of node `i`."""
        return self.directory / f"node-{i + 1}-faults"

    def command(self, i: int) -> list[str]:
        option, child, module, *arguments = super().command(i)
        self.fault_directory(i).mkdir(exist_ok=True)
        proxy = self.network.start_proxy(_node_name(i), self.address(i))
        wrapper = ["raftstorage.ops.drills.fault_injection", str(self.fault_directory(i)), proxy]
        return [option, child, *wrapper, module, *arguments]


class FaultInjectionSite(LocalSite):
    """A `LocalSite` that also supports slow disks, full disks and network partitions. See `fault_injection`."""

    faults = LocalSite.faults | {Fault.PARTITION, Fault.SLOW_DISK, Fault.FULL_DISK}

    def __init__(self, cluster: FaultInjectionCluster, *, learner: bool = False) -> None:
        super().__init__(cluster, learner=learner)
        self._network = cluster.network = Network()
        self._fault_directory = cluster.fault_directory

    @override
    def _start(self, stack: ExitStack) -> None:
        stack.enter_context(self._network)
        super()._start(stack)

    def inject(self, fault: Fault, names: Sequence[str]) -> None:
        match fault:
            case Fault.PARTITION:
                self._network.partition(names)
            case Fault.SLOW_DISK:
                self._write_fault_file(names, SLOW, str(SLOW_SYNC_SECONDS))
            case Fault.FULL_DISK:
                self._write_fault_file(names, FULL, "")
            case _:
                super().inject(fault, names)

    def heal(self, fault: Fault, names: Sequence[str]) -> None:
        match fault:
            case Fault.PARTITION:
                self._network.partition(())
            case Fault.SLOW_DISK | Fault.FULL_DISK:
                for i in map(_node_index, names):
                    for each in self._fault_directory(i).iterdir():
                        each.unlink()
            case _:
                super().heal(fault, names)

    def _write_fault_file(self, names: Sequence[str], fault: str, text: str) -> None:
        for i in map(_node_index, names):
            new = self._fault_directory(i) / "new"
            new.write_text(text)
            new.replace(new.with_name(fault))  # atomic, so the node never reads a partial file


class TwoSites:
    """A `DrillTarget` with a primary and a secondary site, which fail over through the operator's CLI commands.

    `nodes` lists the nodes of the current primary site. As a context manager, this starts and stops both clusters
    and the `raftstorage follow` process.
    """

    faults = frozenset({Fault.LOSE_SITE, Fault.SWITCHOVER})

    def __init__(self, first: LocalCluster, second: LocalCluster) -> None:
        self._primary, self._secondary = first, second
        self._names = {first: "site 1", second: "site 2"}
        self._started, self._replicator = ExitStack(), ExitStack()

    def __enter__(self) -> Self:
        with ExitStack() as stack:
            for cluster in self._names:
                stack.enter_context(cluster)
            stack.enter_context(self._replicator)
            self._start_replication()
            self._started = stack.pop_all()
        return self

    def __exit__(self, *exception: object) -> None:
        self._started.close()

    @property
    def addresses(self) -> str:
        return f"{self._primary.addresses}/?other_site={self._secondary.addresses}"

    def nodes(self) -> Mapping[str, str]:
        name, cluster = self._names[self._primary], self._primary
        return {f"node {i + 1} of {name}": cluster.address(i) for i in cluster.members}

    def zones(self) -> Mapping[str, str]:
        return dict.fromkeys(self.nodes(), self._names[self._primary])

    def inject(self, fault: Fault, names: Sequence[str]) -> bytes | None:
        old, new = self._primary, self._secondary
        arguments = ["promote", "--cluster", new.addresses]
        if fault is Fault.LOSE_SITE:
            old.wipe()
            arguments += ["--force", "--gone", f"--timeout={PROMOTE_TIMEOUT_SECONDS}"]
        with _spawn_cli(arguments, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as promote:
            output = promote.communicate()[0]
        if promote.returncode:
            raise CommandError(f"cannot promote {self._names[new]}: {output.strip()}")
        self._primary, self._secondary = new, old
        return _last_common_tid(new) if fault is Fault.LOSE_SITE else None

    def heal(self, fault: Fault, names: Sequence[str]) -> None:
        """Make the old primary site the secondary. If the site was destroyed, a new cluster replaces it."""
        self._secondary.start_all()
        self._start_replication()

    def _start_replication(self) -> None:
        """Start replication from the primary site, and wait until the secondary site has caught up."""
        self._replicator.close()
        begun, cluster = time.time(), self._secondary
        log = cluster.directory / "follow.log"
        with log.open("wb") as file:
            arguments = ["follow", self._primary.addresses, "--cluster", cluster.addresses]
            program = self._replicator.enter_context(_spawn_cli(arguments, stdout=file, stderr=file))
        self._replicator.callback(program.kill)
        while cluster.status(cluster.wait_ready()).followed.caught_up_at < begun:
            if program.poll() is not None or time.time() > begun + RECOVERY_TIMEOUT_SECONDS:
                last = "".join(log.read_text(errors="replace").splitlines()[-1:])
                raise CommandError(f"{self._names[cluster]} did not catch up with the primary site: {last}")
            time.sleep(_POLL_SECONDS)  # poll, because a site does not announce that it has caught up


def _spawn_cli(arguments: Sequence[str], **streams: Any) -> subprocess.Popen[Any]:
    """Start a `raftstorage` command in a child process that exits when this process does."""
    return spawn_module("raftstorage.ops.cli", *arguments, stdin=subprocess.DEVNULL, **streams)


def _last_common_tid(promoted: LocalCluster) -> bytes:
    """Return the last tid that the promoted site replicated from the old primary."""
    from raftstorage.client.cluster.calls.admin import get_site_role
    from raftstorage.ops.connect.storages import ClusterConnections

    with ClusterConnections("raftstorage drill", RECOVERY_TIMEOUT_SECONDS, RECOVERY_TIMEOUT_SECONDS) as clusters:
        return get_site_role(clusters.open_cluster(promoted.addresses)).common_tid
