"""Reports data files that the node cannot open, until it can open them again. Such files may be intact."""

from __future__ import annotations

import asyncio
import re
from contextlib import suppress
from functools import partial
from pathlib import Path

from raftstorage.node.diagnostics.problems import ACCESS_ADVICE, format_problem
from raftstorage.node.engine.types import is_inaccessible
from raftstorage.node.snapshots.files import SnapshotFiles, Worker
from raftstorage.node.snapshots.install import InstallError, current_database
from raftstorage.node.wal import Wal

PROBE_INTERVAL_SECONDS = 1.0
#: This must not match RocksDB's LOCK: closing any descriptor of that file would release the lock.
_DATABASE_FILE = re.compile(r".*\.(sst|blob|kept)|CURRENT|MANIFEST-\d+")


class AccessMonitor:
    """Opens the files of the data directory after a failure. Other threads may read `failure`.

    The failure itself may name a link in a temporary copy, or only the first of many files.
    """

    def __init__(self, directory: Path, wal: Wal, files: SnapshotFiles, worker: Worker) -> None:
        self._directory = directory
        self._wal = wal
        self._files = files
        self._worker = worker
        self._is_probe_due = asyncio.Event()
        self.failure = ""

    def report(self, failure: object = "") -> None:
        """Start to probe the files. Pass the `failure` if a file is known to be inaccessible."""
        self.failure = self.failure or str(failure)
        self._is_probe_due.set()

    def problem(self) -> str:
        return self.failure and format_problem(f"it cannot access a file ({self.failure})", ACCESS_ADVICE)

    async def run(self) -> None:
        """Run until cancelled."""
        suspects: list[Path] = []  # probed first, so that a lasting failure costs one call per interval
        while True:
            if not self.failure:
                await self._is_probe_due.wait()
            self._is_probe_due.clear()
            paths = [*suspects, self._directory / "node.json", *(each.path for each in self._wal.list_segments())]
            try:
                await self._worker.run(partial(self._probe, paths))
                self.failure = ""
            except OSError as error:
                self.failure = str(error) if is_inaccessible(error) else ""
                suspects = [Path(error.filename)] if error.filename else []
            await asyncio.sleep(PROBE_INTERVAL_SECONDS)

    def _probe(self, paths: list[Path]) -> None:
        for path in paths:
            self._open(path)
        with suppress(InstallError):  # a check reports that as damage
            database = self._directory / current_database(self._directory, self._files).name
            for name in filter(_DATABASE_FILE.fullmatch, self._files.names(database)):
                self._open(database / name)

    def _open(self, path: Path) -> None:
        with suppress(FileNotFoundError):  # a compaction has removed the file
            self._files.close(self._files.open_to_read(path))
