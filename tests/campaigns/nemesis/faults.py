"""The faults of the nemesis. Each method injects a fault into a running cluster, and heals it before returning.

Only corruption is not healed: the affected node is added to `out`, which never holds more than a minority.
"""

from __future__ import annotations

import random
import threading
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass

from raftstorage.ops.local import ClusterError

from tests.campaigns.nemesis.clients import Workload
from tests.campaigns.nemesis.cluster import NemesisCluster
from tests.campaigns.nemesis.disk import Flip, flip_database, flip_log, shim_skip_reason
from tests.support.network import delay_skip_reason

EXIT_DAMAGED = 3
EXIT_FATAL = 70
BALLAST = 1 << 20
#: Timeout for anything that must eventually happen, on a slow and busy machine.
TIMEOUT_SECONDS = 60.0


class NemesisError(AssertionError):
    """A node or the cluster violated a guarantee."""


@dataclass(frozen=True)
class Fault:
    """A fault to inject. `kind` is a key of KINDS or NETWORK_FAULTS, and `seed` selects the target and details.

    `cut` optionally names a simultaneous network fault. If `leader` is true, the target is the leader.
    """

    kind: str
    seconds: float
    seed: int
    cut: str = ""
    leader: bool = False

    def __str__(self) -> str:
        return f"{self.kind}{f' and {self.cut}' if self.cut else ''} for {self.seconds:.1f} s"


def log_is_refused(cluster: NemesisCluster, i: int, found: Flip) -> str:
    """Start node i with a corrupt log, and return its error. Raises NemesisError unless it names the file and
    offset.
    """
    output = _refusal(cluster, i)
    if not output:
        raise NemesisError(f"node {i + 1} serves on a log with another byte at {found}")
    for part in (f"exit code {EXIT_DAMAGED}", str(found.file), "offset"):
        if part not in output:
            raise NemesisError(f"node {i + 1} does not say {part!r} of {found}: {output}")
    return output


def database_is_refused(cluster: NemesisCluster, i: int, found: Flip) -> str:
    """Start node i with a corrupt database. Return its error, or "" if it starts. Raises NemesisError if the error
    is wrong.
    """
    output = _refusal(cluster, i)
    for part in (f"exit code {EXIT_DAMAGED}", "database"):
        if output and part not in output:
            raise NemesisError(f"node {i + 1} does not say {part!r} of {found}: {output}")
    return output


def _refusal(cluster: NemesisCluster, i: int) -> str:
    try:
        cluster.start(i)
    except ClusterError as error:
        return str(error)
    return ""


class FaultInjector:
    """Injects faults. A fault's seed determines all random choices, but not which node is the leader."""

    def __init__(self, cluster: NemesisCluster, workload: Workload) -> None:
        self.cluster = cluster
        self.workload = workload
        self.out: set[int] = set()  # nodes with corrupt data, which are never restarted
        self.may_log_errors: set[int] = set()
        self.outcomes: list[str] = []  # results of faults with several acceptable outcomes
        self._rng = random.Random(0)
        self._leader = False
        self._never = threading.Event()

    # ---- target selection ------------------------------------------------------------------------------

    @property
    def intact(self) -> list[int]:
        return [i for i in range(len(self.cluster)) if i not in self.out]

    def _victim(self) -> int:
        """Choose a target node, which is the leader in at least half of the cases."""
        if self._leader:
            return self.cluster.leader(timeout=TIMEOUT_SECONDS)
        leader = self.cluster.leader() if self._rng.random() < 0.5 else None
        return leader if leader is not None and leader in self.intact else self._rng.choice(self.intact)

    def check_running(self) -> None:
        """Raise NemesisError if a node exited unexpectedly."""
        for i in self.intact:
            if not self.cluster.is_running(i):
                raise NemesisError(f"node {i + 1} ended by itself:\n{self.cluster.log_text(i)[-3000:]}")

    # ---- process and disk faults -----------------------------------------------------------------------

    def inject(self, fault: Fault) -> None:
        """Inject `fault`, and return when it is healed. Raises NemesisError or ClusterError if a node
        misbehaves.
        """
        self._rng, self._leader = random.Random(fault.seed), fault.leader
        net = NETWORK_FAULTS.get(fault.cut or fault.kind)
        try:
            if net is not None:
                net(self)
            KINDS.get(fault.kind, FaultInjector._wait)(self, fault.seconds)
        finally:
            self.cluster.network.heal()

    def _wait(self, seconds: float) -> None:
        self._never.wait(seconds)

    def _kill(self, seconds: float) -> None:
        i = self._victim()
        self.cluster.kill(i)
        self._wait(seconds)
        self.cluster.start(i)

    def _stop(self, seconds: float) -> None:
        i = self._victim()
        self.cluster.pause(i)
        self._wait(seconds)
        self.cluster.resume(i)

    def _cold_restart(self, seconds: float) -> None:
        for i in self._rng.sample(self.intact, len(self.intact)):
            self.cluster.kill(i)
        for i in self._rng.sample(self.intact, len(self.intact)):
            self.cluster.start(i)

    def _fail_sync(self, seconds: float) -> None:
        """Make syncs fail. The node must exit, and must recover fully once its disk works again."""
        i = self._victim()
        self.may_log_errors.add(i)
        self.cluster.syncs(i).fail()
        code = self.cluster.wait_exit(i, TIMEOUT_SECONDS)
        if code != EXIT_FATAL or "Errno 5" not in self.cluster.log_text(i):
            raise NemesisError(f"node {i + 1} ended with {code} when its syncs failed")
        self._wait(seconds)
        self.cluster.syncs(i).work()
        self.cluster.start(i)

    def _hang_sync(self, seconds: float) -> None:
        i = self._victim()
        self.cluster.syncs(i).hang()
        self._wait(seconds)
        self.cluster.syncs(i).work()

    def _full_disk(self, seconds: float) -> None:
        """Fill a node's disk. The node must exit when it needs space, and may refuse to start until there is
        some.
        """
        i = self._rng.choice([i for i in self.cluster.small_disks if i not in self.out])
        self.may_log_errors.add(i)
        disk = self.cluster.disk(i)
        disk.fill()
        self.workload.ballast = BALLAST
        try:
            code = self.cluster.wait_exit(i, TIMEOUT_SECONDS)
        except ClusterError:
            raise NemesisError(f"node {i + 1} goes on without room") from None
        finally:
            self.workload.ballast = 0
        if code != EXIT_FATAL or "o space left" not in self.cluster.log_text(i):
            raise NemesisError(f"node {i + 1} ended with {code} on a full disk")
        try:
            self.cluster.start(i)
        except ClusterError as error:
            if "o space left" not in str(error):
                raise
            self.outcomes.append("refused to start on a full disk")
        else:
            self.outcomes.append("started on a full disk")
            self.cluster.kill(i)
        self._wait(seconds)
        disk.make_room()
        self.cluster.start(i)

    def _damage_log(self, seconds: float) -> None:
        i = self._victim()
        self.cluster.kill(i)
        self._lose(i)
        log_is_refused(self.cluster, i, flip_log(self.cluster.node_directory(i), self._rng))

    def _damage_database(self, seconds: float) -> None:
        """Corrupt a database. The node may refuse to start. If it starts, it keeps running and must serve correct
        data.
        """
        i = self._victim()
        code = self.cluster.stop(i)
        if code:
            raise NemesisError(f"node {i + 1} ended with {code} when it was told to stop")
        self._lose(i)
        kind = self._rng.choice((".sst", ".sst", "MANIFEST"))
        found = flip_database(self.cluster.node_directory(i), self._rng, kind)
        refused = database_is_refused(self.cluster, i, found)
        self.outcomes.append(f"{kind} damaged, then {'refused' if refused else 'serves'}")

    def _lose(self, i: int) -> None:
        self.out.add(i)
        self.may_log_errors.add(i)

    # ---- network faults --------------------------------------------------------------------------------

    def _isolate(self) -> None:
        self.cluster.network.isolate([self._victim()])

    def _unplug(self) -> None:
        self.cluster.network.unplug(self._victim())

    def _part(self) -> None:
        self.cluster.network.part([self._victim()], self._rng.choice(("drop", "refuse")))

    def _one_way(self) -> None:
        self.cluster.network.one_way(self._victim())

    def _deafen(self) -> None:
        i = self._victim()
        self.cluster.network.cut((other, i) for other in range(len(self.cluster)) if other != i)

    def _bridge(self) -> None:
        self.cluster.network.bridge(self._victim())

    def _minority_with_leader(self) -> None:
        leader = self.cluster.leader(timeout=TIMEOUT_SECONDS)
        others = [i for i in self.intact if i != leader]
        size = (len(self.cluster) - 1) // 2
        group = [leader, *self._rng.sample(others, max(0, size - 1))]
        if self._rng.random() < 0.5:
            self.cluster.network.part(group)
        else:
            self.cluster.network.isolate(group)

    def _delay(self) -> None:
        for i in self.intact:
            self.cluster.network.delay(i, self._rng.choice((5, 50, 200)), self._rng.choice((0.0, 2.0, 10.0)))


KINDS: dict[str, Callable[[FaultInjector, float], None]] = {
    "kill": FaultInjector._kill,
    "stop": FaultInjector._stop,
    "cold restart": FaultInjector._cold_restart,
    "failing sync": FaultInjector._fail_sync,
    "hanging sync": FaultInjector._hang_sync,
    "full disk": FaultInjector._full_disk,
    "damaged log": FaultInjector._damage_log,
    "damaged database": FaultInjector._damage_database,
}
NETWORK_FAULTS: dict[str, Callable[[FaultInjector], None]] = {
    "isolate": FaultInjector._isolate,
    "unplug": FaultInjector._unplug,
    "part": FaultInjector._part,
    "one way": FaultInjector._one_way,
    "deafen": FaultInjector._deafen,
    "bridge": FaultInjector._bridge,
    "minority with the leader": FaultInjector._minority_with_leader,
    "delay": FaultInjector._delay,
}
#: Network faults that partition the leader.
LEADER_CUTS = ("minority with the leader", "part", "isolate", "one way", "unplug", "deafen")
DAMAGE = ("damaged log", "damaged database")
#: Faults that can finish during a network partition.
_WITH_CUT = ("kill", "stop", "cold restart", "hanging sync")


def possible_kinds() -> list[str]:
    """Return all fault kinds that this machine supports, except corruption."""
    kinds = [kind for kind in (*KINDS, *NETWORK_FAULTS) if kind not in DAMAGE]
    if shim_skip_reason():
        kinds = [kind for kind in kinds if kind not in ("failing sync", "hanging sync")]
    return [kind for kind in kinds if kind != "delay" or not delay_skip_reason()]


def draw(rng: random.Random, longest: float, kinds: Sequence[str]) -> Iterator[Fault]:
    """Yield faults forever, cycling through `kinds`. Each lasts up to `longest` seconds."""
    nets = [kind for kind in kinds if kind in NETWORK_FAULTS]
    while True:
        for kind in rng.sample(list(kinds), len(kinds)):
            yield _fault(rng, kind, longest, rng.choice(nets) if nets and rng.random() < 0.3 else "")


def draw_damage(rng: random.Random, nodes: int) -> list[Fault]:
    """Return corruption faults for a minority of the nodes."""
    return [_fault(rng, rng.choice(DAMAGE), 0.0, "") for _ in range((nodes - 1) // 2)]


def _fault(rng: random.Random, kind: str, longest: float, cut: str) -> Fault:
    # Log-uniform, so that faults shorter than an election timeout are also tested.
    seconds = longest * 2.0 ** -rng.uniform(0.0, 3.0)
    return Fault(kind, seconds, rng.getrandbits(64), cut if kind in _WITH_CUT else "")
