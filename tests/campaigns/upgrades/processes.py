"""Node and client processes that each run a chosen release."""

from __future__ import annotations

import os
import pickle
import subprocess
import threading
from pathlib import Path

from raftstorage.ops.local import LocalCluster, ProcessHandle

from tests.campaigns.upgrades.clients import Task, WorkloadResult
from tests.support.commands import ForkedProcess
from tests.support.released import Release


class MixedCluster(LocalCluster):
    """A cluster in which node i is started with `releases[i]`."""

    def __init__(
        self, release: Release, *, nodes: int = 3, tls: bool = False, directory: Path | None = None, **options: str
    ) -> None:
        self.releases = [release] * nodes
        super().__init__(nodes, directory, tls=tls, options=options)

    def python(self, i: int) -> str:
        return self.releases[i].python

    def environment(self, i: int) -> dict[str, str]:
        return self.releases[i].environment

    def launch(self, i: int) -> ProcessHandle:
        if self.releases[i].is_current:
            return ForkedProcess("raftstorage.node", self.command(i)[3:], self.log_path(i))
        return super().launch(i)


class WorkloadProcess:
    """A context manager for a workload process that runs `release`. `finish` returns its result."""

    def __init__(self, release: Release, file: Path, task: Task) -> None:
        self.release = release
        self._file = file
        file.write_bytes(pickle.dumps(task))
        self._acknowledged = 0
        self._ended = False
        self._progress = threading.Condition()
        self._popen = subprocess.Popen(
            [release.python, "-c", "from tests.campaigns.upgrades.clients import main; main()", str(file)],
            env=os.environ | release.environment,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        self._reader = threading.Thread(target=self._read)
        self._reader.start()

    def __enter__(self) -> WorkloadProcess:
        return self

    def __exit__(self, *_: object) -> None:
        if self._popen.poll() is None:
            self._popen.kill()
        self._popen.wait()
        self._reader.join()

    def _read(self) -> None:
        assert self._popen.stdout is not None
        with self._popen.stdout as lines:
            for _ in lines:
                with self._progress:
                    self._acknowledged += 1
                    self._progress.notify_all()
        with self._progress:
            self._ended = True
            self._progress.notify_all()

    def more(self, commits: int, seconds: float) -> None:
        """Wait until `commits` more commits are acknowledged."""
        with self._progress:
            goal = self._acknowledged + commits
            self._progress.wait_for(lambda: self._ended or self._acknowledged >= goal, seconds)
            missing = goal - self._acknowledged
        assert missing <= 0, (
            f"{self.release.name}'s clients lack {missing} of {commits} commits after {seconds:g} s"
        )

    def finish(self, seconds: float) -> WorkloadResult:
        assert self._popen.stdin is not None
        self._popen.stdin.close()
        code = self._popen.wait(seconds)
        assert code == 0, f"clients of {self.release.name} raised an unexpected error: see above"
        seen: WorkloadResult = pickle.loads(self._file.read_bytes())
        return seen
