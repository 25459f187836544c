"""Nodes and commands that start from the fork server, which `forks.py` describes.

A forked command also forks its own nodes and workers. Tests of node startup, and campaigns, use LocalCluster
directly.
"""

from __future__ import annotations

import os
import secrets
import shlex
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Self

from raftstorage.ops.local import ClusterError, LocalCluster, ProcessHandle

from tests.support.forks import ForkedPopen, ForkServer
from tests.support.node_timers import EXPIRE_ELECTION_TIMER

ROOT = Path(__file__).parents[2]
#: The name of the `raftstorage` command. Any other program name is a module, run as by `python -m`.
COMMAND = "raftstorage"
#: Replaces the name `subprocess` in a module of the product, whose Python processes are then forked.
FORKING_SUBPROCESS = SimpleNamespace(**vars(subprocess) | {"Popen": ForkedPopen})
#: Put before a command, this makes file permissions apply to root too.
UNPRIVILEGED = ["setpriv", "--bounding-set=-all", "--inh-caps=-all"] if os.geteuid() == 0 else []
#: How often a new cluster checks its connections, before it leaves the first election to the nodes' timers.
_MAX_CONNECTION_CHECKS = 10


def start_fork_server() -> None:
    """Start the fork server.

    Its socket is created in the current temporary directory, so call this before a ZODB test switches to a
    temporary directory that is deleted with the test.
    """
    ForkServer.start()


class ForkedCluster(LocalCluster):
    """A cluster of forked nodes. A node with its own environment or a command prefix is started normally."""

    def __enter__(self) -> Self:
        try:
            self.start_all()
            self._start_first_election()
        except BaseException:
            self.close()
            raise
        return super().__enter__()

    def _start_first_election(self) -> None:
        """Make a random node campaign once all nodes are connected, instead of after an election timeout."""
        if len(self.members) == 1:
            return
        with suppress(ClusterError, ProcessLookupError):  # `wait_ready` reports nodes that have failed
            for _ in range(_MAX_CONNECTION_CHECKS):
                if all(peer.connected for i in self.members for peer in self.status(i).peers):
                    os.kill(self.pid(secrets.choice(self.members)), EXPIRE_ELECTION_TIMER)
                    return
                time.sleep(0.04)

    def command(self, i: int) -> list[str]:
        """Let a test start the initial members one at a time, or give one of them an empty directory."""
        arguments = super().command(i)
        return [*arguments, "--no-rejoin"] if "--member" in arguments else arguments

    def launch(self, i: int) -> ProcessHandle:
        if self.prefix(i) or self.environment(i):
            return super().launch(i)
        return ForkedProcess("raftstorage.node", self.command(i)[3:], self.log_path(i))


class ForkedProcess(ForkedPopen):
    """A forked program whose standard output is a pipe. For `program`, see COMMAND.

    Standard error is appended to the file `errors`.
    """

    def __init__(self, program: str, arguments: Sequence[str], errors: Path) -> None:
        self._errors = errors
        with errors.open("ab") as file:
            streams = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": file}
            super().__init__([sys.executable, "-m", program, *arguments], cwd=ROOT, encoding="utf-8", **streams)

    def communicate(self, timeout: float | None = None) -> tuple[str, str]:  # type: ignore[override]
        """Wait for the process to exit. Returns its unread output, which must fit in a pipe, and its stderr."""
        self.wait(timeout)
        assert self.stdout is not None
        with self.stdout:
            return self.stdout.read(), self._errors.read_text()


def run_python(*arguments: Any, timeout: float = 120, **options: Any) -> subprocess.CompletedProcess[str]:
    """Run `python -m ...` or `python -c ...` from the fork server, with the `options` of Popen."""
    with tempfile.TemporaryFile("w+") as output, tempfile.TemporaryFile("w+") as errors:
        command = [sys.executable, *arguments]
        with ForkedPopen(command, stdin=subprocess.DEVNULL, stdout=output, stderr=errors, **options) as process:
            try:
                status = process.wait(timeout)
            finally:
                process.kill()
        output.seek(0)
        errors.seek(0)
        return subprocess.CompletedProcess(arguments, status, output.read(), errors.read())


def run_command(*arguments: str, timeout: float, cwd: Path = ROOT) -> subprocess.CompletedProcess[str]:
    """Run the `raftstorage` command with these arguments and this process's environment."""
    return run_python("-m", COMMAND, *arguments, timeout=timeout, cwd=cwd)


def install_forking_command(directory: Path) -> str:
    """Write a program `raftstorage` that forks the command, and return a PATH for shell scripts that has it.

    A second program, `fork-module`, replaces `python -m`. The directory must permit executables. The programs do
    not pass signals on.
    """
    code = f"import sys; sys.path.append({str(ROOT)!r}); import tests.support.forks as f"
    code += f"; f.main({ForkServer.start()!r}, sys.argv[1:])"
    directory.mkdir(exist_ok=True)
    for name, arguments in {COMMAND: [COMMAND], "fork-module": []}.items():
        command = shlex.join([sys.executable, "-SPc", code, *arguments])
        (program := directory / name).write_text(f'#!/bin/sh\nexec {command} "$@"\n')
        program.chmod(0o755)
    return os.pathsep.join([str(directory), str(Path(sys.executable).parent), os.environ["PATH"]])
