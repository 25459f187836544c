"""The backup job, offloader and replicator of the old release, which keep running during an upgrade."""

from __future__ import annotations

import os
import subprocess
from contextlib import ExitStack, closing
from pathlib import Path

from raftstorage.client import ClientStorage
from raftstorage.client.backup.archive import Archive
from raftstorage.client.backup.locations import open_store

from tests.campaigns.upgrades.history import Revision, list_revisions
from tests.campaigns.upgrades.processes import MixedCluster
from tests.support.ledger import run, run_json
from tests.support.membership import eventually
from tests.support.released import Release


class Jobs:
    """Starts the jobs of `release` for the cluster `primary`, and a secondary site. `stack` stops them."""

    def __init__(self, stack: ExitStack, release: Release, primary: str, store: Path, directory: Path) -> None:
        self._primary = primary
        self._store = store
        self._directory = directory
        self._backup = str(directory / "backup")
        self._secondary = stack.enter_context(MixedCluster(release, nodes=1)).addresses
        self._processes: list[subprocess.Popen[bytes]] = []
        for words in (
            ["backup", self._backup, "--cluster", primary, "--follow"],
            ["blobs", "offload", str(store), "--cluster", primary, "--after", "0s", "--follow"],
            ["follow", primary, "--cluster", self._secondary],
        ):
            command = [release.python, "-m", "raftstorage.ops", *words]
            process = stack.enter_context(subprocess.Popen(command, env=os.environ | release.environment))
            stack.callback(process.kill)
            self._processes.append(process)

    def check(self, seconds: float) -> str:
        """Check that the jobs catch up, and that both copies equal the primary. Return a summary."""
        expected = self._read_history(self._primary, "primary")
        last = expected[-1][0]
        with closing(ClientStorage(self._secondary, read_only=True)) as secondary:
            eventually(lambda: secondary.lastTransaction() == last, "the secondary site to catch up", seconds)
        eventually(
            lambda: Archive(open_store(self._backup)).manifest.last == last, "the backup to catch up", seconds
        )
        eventually(lambda: not self._count_blobs_to_offload(), "the offloader to catch up", seconds)
        for process in self._processes:
            assert process.poll() is None, f"{process.args!r} exited with status {process.returncode}"

        offloaded = run_json("blobs", "verify", self._store, "--cluster", self._primary, "--read")["blobs"]
        assert offloaded, "the workload wrote no blob that could be offloaded"
        restored = self._directory / "restored"
        run("restore", self._backup, "--dir", restored)
        assert self._read_history(f"embedded:{restored}", "restored") == expected, "the backup differs"
        assert self._read_history(self._secondary, "secondary") == expected, "the secondary site differs"
        return f"both copies have all {len(expected):,} records, and {offloaded} offloaded blobs are intact"

    def _count_blobs_to_offload(self) -> int:
        words = ("blobs", "offload", self._store, "--cluster", self._primary, "--after", "0s", "--dry-run")
        return int(run_json(*words)["blobs"])

    def _read_history(self, location: str, name: str) -> list[Revision]:
        blobs = self._directory / f"{name}-blobs"
        with closing(ClientStorage(location, blob_dir=blobs, read_only=True)) as storage:
            return list_revisions(storage)
