"""The columns of the grid."""

from __future__ import annotations

import os
import threading
import time
from contextlib import closing, suppress
from pathlib import Path

from tests.bench import cold_servers
from tests.campaigns.grid.cluster import LEADER, NODES, name_zone
from tests.campaigns.grid.stage import Stage
from tests.support import throttled_volume
from tests.support.proxy import Link, ThreadedProxy

LINK_BYTES_PER_SECOND, LINK_ROUND_TRIP_SECONDS = 1_000_000, 0.03
VOLUME_MB_PER_SECOND, VOLUME_READ_MILLISECONDS = 25, 1
CLEANING_INTERVAL_SECONDS = 1.0


class Condition:
    """The quiet condition, and the base of the others. An instance serves one run."""

    #: The calls that the bystanders repeat, and those that they make once after the operation.
    bystander_calls: tuple[str, ...] = "read", "write"
    last_calls: tuple[str, ...] = ()
    #: The index into an operation's `sizes`.
    size_index = 0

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
        self._visitors = stage.start_program("visitors", stage.cluster.addresses, *map(name_zone, NODES))
        self._visitors.read_line()

    def end(self, stage: Stage) -> None:
        self._visitors.kill()


class SlowLink(Condition):
    size_index = 1

    def configure(self, stage: Stage) -> None:
        self._proxies: list[ThreadedProxy] = []
        library = stage.fixtures.compile_library(Path(__file__).with_name("redirect.c"))

        def slow_down(variables: dict[str, str], addresses: list[str]) -> None:
            proxies = [stage.stack.enter_context(closing(ThreadedProxy(address))) for address in addresses]
            pairs = (f"{proxy.target.rpartition(':')[2]}:{proxy.port}" for proxy in proxies)
            variables.update(LD_PRELOAD=str(library), REDIRECTED_PORTS=" ".join(pairs))
            self._proxies += proxies

        stage.slow_down = slow_down

    def begin(self, stage: Stage) -> None:
        self._set_link(Link(LINK_BYTES_PER_SECOND), LINK_ROUND_TRIP_SECONDS / 2)

    def end(self, stage: Stage) -> None:
        assert any(proxy.used for proxy in self._proxies), "the operation has bypassed the slow link"
        self._set_link(None, 0)

    def _set_link(self, link: Link | None, delay_seconds: float) -> None:
        for proxy in self._proxies:
            proxy.link = link
            proxy.delay_seconds = delay_seconds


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


class LeaderChange(Condition):
    """An event that hits the leader midway, and causes one election."""

    #: Whether the client may be left without the outcome of its commit.
    is_failure = True

    def __init__(self) -> None:
        #: The period in which the leader could not run, so that its ticks were late through no fault of its own.
        self.frozen_period = 0.0, 0.0

    def strike(self, stage: Stage) -> None:
        raise NotImplementedError

    def recover(self, stage: Stage) -> None:
        """Bring the old leader back."""


class Handover(LeaderChange):
    is_failure = False

    def begin(self, stage: Stage) -> None:
        # The command is ready before the operation, because its start would take longer than some operations.
        arguments = ["--to", stage.cluster.node_id(LEADER + 1), "--cluster", stage.cluster.addresses]
        self._command = stage.start_program("application", "transfer-leader", *arguments, log="handover")
        self._command.read_line()

    def strike(self, stage: Stage) -> None:
        self._command.write_line()
        self._command.wait()


class KilledLeader(LeaderChange):
    def strike(self, stage: Stage) -> None:
        stage.cluster.kill(LEADER)

    def recover(self, stage: Stage) -> None:
        stage.cluster.start(LEADER)


class FrozenLeader(LeaderChange):
    def strike(self, stage: Stage) -> None:
        self._frozen_at = time.monotonic()
        stage.cluster.pause(LEADER)

    def recover(self, stage: Stage) -> None:
        stage.cluster.resume(LEADER)
        self.frozen_period = self._frozen_at, time.monotonic()


QUIET = "quiet"
CONDITIONS: dict[str, type[Condition]] = {
    QUIET: Condition,
    "live-site": LiveSite,
    "slow-link": SlowLink,
    "slow-volumes": SlowVolumes,
    "handover": Handover,
    "kill": KilledLeader,
    "freeze": FrozenLeader,
    "cleaned-tmpdir": CleanedTmpdir,
}

#: The cells that make no sense, with the reason.
SKIPPED_CELLS = {
    ("verify", "kill"): "verify reports a node that it cannot read",
    ("verify", "freeze"): "verify reports a node that it cannot read",
}
