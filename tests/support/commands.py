"""Fast startup of nodes and commands, whose imports would otherwise take longer than many tests.

Each node or command is a separate process with its own pid, log and signals. It is forked from a server process
that has only imported the necessary modules. Tests of node startup, and campaigns, use LocalCluster directly.
"""

from __future__ import annotations

import importlib
import multiprocessing
import multiprocessing.forkserver
import os
import runpy
import signal
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from contextlib import suppress
from multiprocessing import spawn
from multiprocessing.connection import Connection
from pathlib import Path
from typing import IO, Any
from unittest import mock

from raftstorage.ops.child import die_with_parent
from raftstorage.ops.local import LocalCluster, ProcessHandle

_forks = multiprocessing.get_context("forkserver")
_forks.set_forkserver_preload(["raftstorage.node.main", "raftstorage.ops.cli", "tests.support.preloaded"])
_original_preparation_data = spawn.get_preparation_data
#: The name of the `raftstorage` command. Any other program name is a module, run as by `python -m`.
COMMAND = "raftstorage"


def start_fork_server() -> None:
    """Start the fork server.

    Its socket is created in the current temporary directory, so call this before a ZODB test switches to a
    temporary directory that is deleted with the test.
    """
    os.environ.setdefault("GRPC_VERBOSITY", "NONE")  # as `python -m raftstorage.node` does
    multiprocessing.forkserver.ensure_running()


def _preparation_data(name: str) -> dict[str, Any]:
    """Return multiprocessing's preparation data without the working directory and the main module.

    A test may have changed to a directory that is about to be deleted. The main module is pytest's, and the child
    would import it.
    """
    return {
        key: value
        for key, value in _original_preparation_data(name).items()
        if key != "dir" and not key.startswith("init_main")
    }


def _start(process: Any) -> None:
    start_fork_server()
    with mock.patch.object(spawn, "get_preparation_data", _preparation_data):
        process.start()


class ForkedCluster(LocalCluster):
    """A cluster of forked nodes. A node with its own environment or a command prefix is started normally."""

    def launch(self, i: int) -> ProcessHandle:
        if self.prefix(i) or self.environment(i):
            return super().launch(i)
        return ForkedProcess("raftstorage.node", self.command(i)[3:], self.log_path(i))


class ForkedProcess:
    """A forked process with the interface of subprocess.Popen. Its standard output is a pipe.

    For `program`, see COMMAND. Standard error goes to the file `errors`. The process inherits the resource limits
    of the fork server.
    """

    def __init__(self, program: str, arguments: Sequence[str], errors: Path) -> None:
        reading, writing = _forks.Pipe(duplex=False)
        self._errors = errors
        errors.touch()
        # The child is a daemon, so it exits with this process even if a test does not stop it.
        given = (program, list(arguments), dict(os.environ), str(errors), writing)
        self._process = _forks.Process(target=_run, args=given, daemon=True)
        _start(self._process)
        writing.close()
        self.stdout: IO[str] = os.fdopen(os.dup(reading.fileno()), encoding="utf-8")
        reading.close()

    @property
    def pid(self) -> int:
        assert self._process.pid is not None
        return self._process.pid

    @property
    def returncode(self) -> int | None:
        return self._process.exitcode

    def poll(self) -> int | None:
        return self._process.exitcode

    def wait(self, timeout: float | None = None) -> int:
        self._process.join(timeout)
        if self._process.exitcode is None:
            raise subprocess.TimeoutExpired(self._process.name, timeout or 0.0)
        return self._process.exitcode

    def communicate(self, timeout: float | None = None) -> tuple[str, str]:
        """Wait for the process to exit. Returns its unread output, which must fit in a pipe, and its stderr."""
        self.wait(timeout)
        with self.stdout:
            return self.stdout.read(), self._errors.read_text()

    def send_signal(self, number: int, /) -> None:
        if self.poll() is None:
            with suppress(ProcessLookupError):  # the fork server reaps a process before it reports the exit
                os.kill(self.pid, number)

    def terminate(self) -> None:
        self.send_signal(signal.SIGTERM)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)


def _run(program: str, arguments: list[str], environment: dict[str, str], errors: str, output: Connection) -> None:
    # The fork server exits when all copies of this pipe are closed. Close our copy, so that the server, and this
    # process with it, exits when the test process does.
    alive: int = multiprocessing.forkserver._forkserver._forkserver_alive_fd  # type: ignore[attr-defined]
    os.close(alive)
    die_with_parent()
    os.setsid()
    _replace_environment(environment)
    os.dup2(output.fileno(), 1)
    output.close()
    _redirect(errors, 2)
    sys.stdout, sys.stderr = open(1, "w", buffering=1, closefd=False), open(2, "w", buffering=1, closefd=False)  # noqa: SIM115
    _call(program, arguments)


def _call(program: str, arguments: Sequence[str]) -> None:
    sys.argv = [program, *arguments]
    if program == COMMAND:
        with mock.patch.object(os, "execv", lambda _, args: _call(args[2], args[3:])):  # `serve` execs a node
            importlib.import_module("raftstorage.ops.cli").app()
    else:
        runpy.run_module(program, run_name="__main__", alter_sys=True)


def run_command(*arguments: str, timeout: float, cwd: Path | None = None) -> subprocess.CompletedProcess[str]:
    """Run the `raftstorage` command with these arguments and this process's environment.

    The command runs in the directory `cwd`, or by default in the directory in which the fork server started.
    """
    with tempfile.TemporaryDirectory() as directory:
        output, errors = Path(directory, "output"), Path(directory, "errors")
        given = (list(arguments), dict(os.environ), str(output), str(errors), cwd)
        process = _forks.Process(target=_command, args=given)
        _start(process)
        process.join(timeout)
        if process.exitcode is None:
            process.kill()
            process.join()
            raise subprocess.TimeoutExpired(arguments, timeout)
        return subprocess.CompletedProcess(arguments, process.exitcode, output.read_text(), errors.read_text())


def _command(
    arguments: list[str], environment: dict[str, str], output: str, errors: str, cwd: Path | None
) -> None:
    if cwd is not None:
        os.chdir(cwd)
    _replace_environment(environment)
    _redirect(output, 1)
    _redirect(errors, 2)
    _call(COMMAND, arguments)


def _replace_environment(environment: dict[str, str]) -> None:
    """Replace the environment variables inherited from the fork server, which date from its start."""
    os.environ.clear()
    os.environ.update(environment)
    sys.path[:0] = filter(None, environment.get("PYTHONPATH", "").split(os.pathsep))


def _redirect(path: str, descriptor: int) -> None:
    """Redirect a standard stream to the file at `path`."""
    file = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o666)
    os.dup2(file, descriptor)
    os.close(file)
