"""The columns of the grid."""

from __future__ import annotations

import os
import threading
import time
from contextlib import suppress
from pathlib import Path

from tests.bench import cold_servers
from tests.campaigns.grid.calls import THREADS_VARIABLE
from tests.campaigns.grid.cluster import LEADER, NODES, name_zone
from tests.campaigns.grid.stage import Stage
from tests.support import throttled_volume

VOLUME_MB_PER_SECOND, VOLUME_READ_MILLISECONDS = 25, 1
CLEANING_INTERVAL_SECONDS = 1.0


class Condition:
    """The quiet condition, and the base of the others. An instance serves one run."""

    #: The calls that the bystanders repeat, and those that they make once after the operation.
    bystander_calls: tuple[str, ...] = "read", "write"
    last_calls: tuple[str, ...] = ()
    #: Whether the operation's data passes the `Network`, and whether that is slow throughout.
    is_routed = False
    is_slow = False
    #: Whether the cluster is in a rolling upgrade from the old release.
    is_mixed = False

    @classmethod
    def find_skip_reason(cls) -> str:
        """Return why this machine cannot emulate the condition, or ""."""
        return ""

    def configure(self, stage: Stage) -> None:
        """Do what must precede the copying of the nodes' data."""

    def begin(self, stage: Stage) -> None:
        """Bring the condition about, directly before the operation."""

    def end(self, stage: Stage) -> None:
        """Lift the condition, directly after the operation."""


class LiveSite(Condition):
    bystander_calls = "read", "write", "edit"

    def begin(self, stage: Stage) -> None:
        self._visitors = stage.start_program(
            "visitors", stage.cluster.locate(), *map(name_zone, NODES), **stage.create_unchecked_tmpdir()
        )
        self._visitors.read_line()

    def end(self, stage: Stage) -> None:
        self._visitors.kill()


class Threads(Condition):
    """Other threads of the operation's client read and save through the same storage."""

    bystander_calls = ("read",)

    def configure(self, stage: Stage) -> None:
        stage.client_variables[THREADS_VARIABLE] = str(stage.thread_calls)


class SlowLink(Condition):
    is_routed = is_slow = True


class SlowVolumes(Condition):
    """The kernel throttles each node's writes, and a preloaded library delays its reads. Nothing is cached."""

    find_skip_reason = staticmethod(throttled_volume.find_skip_reason)

    def configure(self, stage: Stage) -> None:
        library = stage.fixtures.compile_library(Path(cold_servers.__file__).with_name("cold_disk.c"))
        paths = [stage.cluster.find_volume(i) for i in NODES]
        self._devices = [throttled_volume.Volume(stage.stack, path) for path in paths]
        self._readers = [cold_servers.Volume(library, path) for path in paths]
        for variables, reader in zip(stage.cluster.variables, self._readers, strict=True):
            variables.update(reader.environment)

    def begin(self, stage: Stage) -> None:
        for device, reader in zip(self._devices, self._readers, strict=True):
            device.sync()
            device.limit(VOLUME_MB_PER_SECOND)
            reader.turn_on(VOLUME_READ_MILLISECONDS, 1 << 40, VOLUME_MB_PER_SECOND)

    def end(self, stage: Stage) -> None:
        for device, reader in zip(self._devices, self._readers, strict=True):
            device.limit(0)
            reader.turn_on(0, 0, VOLUME_MB_PER_SECOND)


class CleanedTmpdir(Condition):
    """A cleaner deletes the empty directories in TMPDIR, and ignores their locks, as tmpreaper does.

    It starts once the operation sends data. Before its first temporary file, a job would choose another directory.
    """

    last_calls = ("upload",)

    def configure(self, stage: Stage) -> None:
        self._has_cleaned, stopped = threading.Event(), threading.Event()
        cleaner = threading.Thread(target=self._clean, args=(stage, stopped))
        cleaner.start()
        stage.stack.callback(cleaner.join)
        stage.stack.callback(stopped.set)
        stage.stack.callback(stage.is_sending.set)

    def _clean(self, stage: Stage, stopped: threading.Event) -> None:
        stage.is_sending.wait()
        while not stopped.is_set():
            for parent, names, _ in os.walk(stage.temporary, topdown=False):
                for name in names:
                    with suppress(OSError):  # the directory is not empty
                        Path(parent, name).rmdir()
            self._has_cleaned.set()
            stopped.wait(CLEANING_INTERVAL_SECONDS)

    def end(self, stage: Stage) -> None:
        self._has_cleaned.clear()
        self._has_cleaned.wait()


class Missed(Exception):
    """A fault has not hit the operation."""


class Fault(Condition):
    """An event that hits the operation midway."""

    is_routed = True
    #: The share of the operation's data that passes before the event.
    share = 0.4
    #: Whether a node fails, so that the client may be left without the outcome of its commit.
    is_failure = False

    def __init__(self) -> None:
        #: The elections that the event has caused.
        self.elections = 0
        #: The node that the event has hit.
        self.victim = LEADER
        #: The period in which the victim could not run, so that its ticks were late through no fault of its own.
        self.frozen_period = 0.0, 0.0

    def strike(self, stage: Stage, server: int) -> None:
        """Cause the event, or raise Missed. `server` is the node that serves the operation."""
        raise NotImplementedError

    def recover(self, stage: Stage) -> None:
        """Bring the victim back."""


class Handover(Fault):
    def begin(self, stage: Stage) -> None:
        # The command is ready before the operation, because its start would take longer than some operations.
        arguments = [
            "transfer-leader",
            "--to",
            stage.cluster.node_id(LEADER + 1),
            "--cluster",
            stage.cluster.addresses,
        ]
        counts = stage.directory / "handover-counts"
        self._command = stage.start_program(
            "application", counts, *arguments, log="handover", **stage.operator_variables
        )
        self._command.read_line()

    def strike(self, stage: Stage, server: int) -> None:
        self._command.write_line()
        self.elections = 1
        if self._command.wait():
            raise Missed("the handover has failed")


class SlowHandover(Handover):
    is_slow = True
    share = 0.8  # a large commit has passed its first deadline by then


class MixedReleases(Handover):
    """The last step of a rolling upgrade: an old leader hands over, beside old bystanders."""

    is_mixed = True

    def configure(self, stage: Stage) -> None:
        stage.cluster.variables[LEADER].update(stage.old_release.environment | stage.create_unchecked_tmpdir())
        stage.bystander_variables.update(stage.old_release.environment)


class CutConnections(Fault):
    def strike(self, stage: Stage, server: int) -> None:
        stage.network.cut()


class NodeFailure(Fault):
    is_failure = True

    def strike(self, stage: Stage, server: int) -> None:
        self.victim = server
        self.elections = int(server == LEADER)
        self.fail(stage)

    def fail(self, stage: Stage) -> None:
        raise NotImplementedError


class KilledNode(NodeFailure):
    def fail(self, stage: Stage) -> None:
        stage.cluster.kill(self.victim)

    def recover(self, stage: Stage) -> None:
        stage.cluster.start(self.victim)


class FrozenNode(NodeFailure):
    def fail(self, stage: Stage) -> None:
        self._frozen_at = time.monotonic()
        stage.cluster.pause(self.victim)

    def recover(self, stage: Stage) -> None:
        stage.cluster.resume(self.victim)
        self.frozen_period = self._frozen_at, time.monotonic()


QUIET = "quiet"
CONDITIONS: dict[str, type[Condition]] = {
    QUIET: Condition,
    "live-site": LiveSite,
    "threads": Threads,
    "slow-link": SlowLink,
    "slow-volumes": SlowVolumes,
    "handover": Handover,
    "slow-handover": SlowHandover,
    "mixed-releases": MixedReleases,
    "cut": CutConnections,
    "kill": KilledNode,
    "freeze": FrozenNode,
    "cleaned-tmpdir": CleanedTmpdir,
}
