"""A cluster of real node processes, each in its own network namespace, with disk fault injection."""

from __future__ import annotations

import contextlib
import os
from pathlib import Path

from raftstorage.ops.local import ClusterError, LocalCluster

from tests.campaigns.nemesis.disk import SmallDisk, SyncFaults, compile_shim, shim_skip_reason
from tests.support.network import Namespaces

#: Enough space for two log segments and the database.
DISK_BYTES = 192 << 20


class NemesisCluster(LocalCluster):
    """A LocalCluster whose node i runs in namespace i of `network`.

    The nodes whose indexes are in `small_disks` keep their data on a tmpfs of DISK_BYTES. Sync faults require a C
    compiler (see `shim_skip_reason`). Exiting the context kills all nodes and removes their files.
    """

    def __init__(
        self,
        network: Namespaces,
        directory: str | os.PathLike[str] | None = None,
        *,
        small_disks: tuple[int, ...] = (),
        **options: str | int | float,
    ) -> None:
        self.network = network
        super().__init__(len(network), directory, options=options, insecure=True)
        self._disks = {i: SmallDisk(self.directory / f"disk-{self.node_id(i)}", DISK_BYTES) for i in small_disks}
        self._syncs: dict[int, SyncFaults] = {}

    def __enter__(self) -> NemesisCluster:
        try:
            if not shim_skip_reason():
                library = compile_shim(self.directory)
                self._syncs = {i: self._caught(library, i) for i in range(len(self))}
            for disk in self._disks.values():
                disk.mount()
        except BaseException:
            self.close()
            raise
        super().__enter__()
        return self

    def _caught(self, library: Path, i: int) -> SyncFaults:
        return SyncFaults(library, self.node_directory(i).resolve() / "log", self.directory / f"trigger-{i}")

    def close(self) -> None:
        """Kill all nodes, then remove the mounts and the temporary directory."""
        for i in range(len(self)):
            if self.is_running(i):
                self.kill(i)
        for disk in self._disks.values():
            disk.unmount()
        super().close()

    # ---- LocalCluster hooks ----------------------------------------------------------------------------

    def host(self, i: int) -> str:
        return self.network.hosts[i]

    def prefix(self, i: int) -> list[str]:
        return self.network.prefix(i)

    def environment(self, i: int) -> dict[str, str]:
        return self._syncs[i].environment() if i in self._syncs else {}

    def node_directory(self, i: int) -> Path:
        if i in self._disks:
            return self._disks[i].path / "node"
        return super().node_directory(i)

    # ---- faults ----------------------------------------------------------------------------------------

    @property
    def small_disks(self) -> list[int]:
        return list(self._disks)

    def disk(self, i: int) -> SmallDisk:
        """Return the tmpfs of node i. Raises KeyError if the node has none."""
        return self._disks[i]

    def syncs(self, i: int) -> SyncFaults:
        """Return the sync fault injector of node i. Raises KeyError if syncs cannot be intercepted on this
        machine.
        """
        return self._syncs[i]

    def log_text(self, i: int) -> str:
        """Return the standard error output of all runs of node i."""
        return self.log_path(i).read_text(errors="replace") if self.log_path(i).exists() else ""

    def heal_all(self) -> None:
        """Heal all network and disk faults except corruption, and resume paused nodes. Does not restart nodes."""
        self.network.heal()
        for syncs in self._syncs.values():
            syncs.work()
        for disk in self._disks.values():
            disk.make_room()
        for i in list(self._paused):
            with contextlib.suppress(ClusterError, ProcessLookupError):
                self.resume(i)
