"""Node processes of any release, each on a machine with one throttled volume."""

from __future__ import annotations

import os
import signal
import subprocess
import tempfile
from contextlib import ExitStack, suppress
from pathlib import Path

from raftstorage.ops.local import free_ports

from tests.support.polling import wait_for
from tests.support.throttled_volume import Volume

VOTERS = 3


class ThrottledCluster:
    """Three nodes that run in the interpreter `python`. `stack` stops them and removes their volumes."""

    def __init__(self, stack: ExitStack, python: str, options: list[str]) -> None:
        self._stack, self._python, self._options = stack, python, options
        self.home = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="throttled-")))
        self.volumes: list[Volume] = []
        self._nodes: list[subprocess.Popen] = []
        listen = [f"127.0.0.1:{port}" for port in free_ports(VOTERS)]
        self.addresses = ",".join(listen)
        members = [word for i, address in enumerate(listen) for word in ("--member", f"{i + 1}={address}")]
        for i, address in enumerate(listen):
            self.add_volume()
            self.start_node("--listen", address, "--id", str(i + 1), *members)
        wait_for(lambda: "ready for writes" in "".join(self.read_logs()), "a leader")

    def add_volume(self) -> None:
        self.volumes.append(volume := Volume(self._stack, self.home / f"volume-{len(self.volumes)}"))
        (volume.path / "tmp").mkdir()

    def start_node(self, *arguments: str) -> None:
        """Start a node on the newest volume."""
        volume = self.volumes[-1]
        command = [self._python, "-m", "raftstorage.node", "--dir", volume.path / "node", "--log-format", "json"]
        command += ["--metrics", f"127.0.0.1:{free_ports(1)[0]}", *self._options, *arguments]
        with (self.home / f"{len(self._nodes)}.log").open("a") as log:
            node = subprocess.Popen(
                command, stdout=log, stderr=log, env=_environment(volume), cwd="/", start_new_session=True
            )
        self._nodes.append(node)
        self._stack.callback(self.kill, len(self._nodes) - 1)
        self._stack.callback(volume.limit, 0)

    def kill(self, i: int) -> None:
        """Kill a node and its child processes."""
        if self._nodes[i].returncode is None:
            with suppress(ProcessLookupError):
                os.killpg(self._nodes[i].pid, signal.SIGKILL)
            self._nodes[i].wait()

    def read_logs(self) -> list[str]:
        return [(self.home / f"{i}.log").read_text() for i in range(len(self._nodes))]

    def find_leader(self) -> int:
        """Return the position of the node that has last become the leader. A log line starts with its time."""
        lines = ((line, i) for i, log in enumerate(self.read_logs()) for line in log.splitlines())
        return max(each for each in lines if "now leader" in each[0])[1]

    def run_command(self, *arguments: object) -> None:
        """Run `raftstorage` on the leader's machine."""
        command = [self._python, "-m", "raftstorage.ops.cli", *map(str, arguments)]
        command += ["--cluster", self.addresses]
        environment = _environment(self.volumes[self.find_leader()])
        subprocess.run(command, check=True, stdout=subprocess.DEVNULL, env=environment, cwd="/")


def _environment(volume: Volume) -> dict[str, str]:
    return os.environ | {"TMPDIR": str(volume.path / "tmp")}
