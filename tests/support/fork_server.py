"""The fork server's process, and the start of each program that it forks. `forks.py` has the client.

Each connection starts one program. The client sends one byte with the standard streams, and then the request.
"""

from __future__ import annotations

import _thread
import atexit
import importlib
import marshal
import os
import runpy
import select
import shutil
import signal
import socket
import sys
import threading
import traceback
import types
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NoReturn

from raftstorage.ops import child, local
from raftstorage.ops.backups import node_process

from tests.support import node_timers
from tests.support.commands import COMMAND, FORKING_SUBPROCESS
from tests.support.forks import NUMBER, ForkServer


def main() -> NoReturn:
    """Serve the socket whose descriptor is the only argument, until standard input ends."""
    listener = socket.socket(fileno=int(sys.argv[1]))
    ForkServer.address = listener.getsockname()
    with suppress(ImportError):  # an environment may lack an extra
        importlib.import_module("tests.support.preloaded")
    exits, exit_signals = socket.socketpair()
    exit_signals.setblocking(False)
    signal.set_wakeup_fd(exit_signals.fileno(), warn_on_full_buffer=False)
    signal.signal(signal.SIGCHLD, lambda *_: None)
    clients: dict[int, socket.socket] = {}
    while sys.stdin not in (ready := select.select([sys.stdin, listener, exits], [], [])[0]):
        if listener in ready:
            connection, _ = listener.accept()
            if not (pid := os.fork()):
                signal.set_wakeup_fd(-1)
                signal.signal(signal.SIGCHLD, signal.SIG_DFL)
                for each in (listener, exits, exit_signals, *clients.values()):
                    each.close()
                _run_request(connection)
            clients[pid] = connection
            _send_number(connection, pid)
        if exits in ready:
            exits.recv(4096)
            while clients and (ended := os.waitpid(-1, os.WNOHANG))[0]:
                with clients.pop(ended[0]) as connection:
                    _send_number(connection, os.waitstatus_to_exitcode(ended[1]))
    shutil.rmtree(Path(ForkServer.address).parent, ignore_errors=True)
    os._exit(0)


def _send_number(connection: socket.socket, number: int) -> None:
    with suppress(OSError):  # the client has gone
        connection.sendall(NUMBER.pack(number))


def _run_request(connection: socket.socket) -> NoReturn:
    """Run the program that the client requests, and exit as the interpreter would."""
    status = 1
    try:
        words = _adopt_request(connection)
        if words[:2] == ["-m", child.__name__]:  # that module ties a process to its parent, which is the server
            del words[1]
            _thread.start_new_thread(_exit_with_client, (connection,))
        else:
            connection.close()
        _run_program(words)
        status = 0
    except SystemExit as end:
        if end.code is None or isinstance(end.code, int):
            status = end.code or 0
        else:
            print(end.code, file=sys.stderr)
    except BaseException:
        traceback.print_exc()
    finally:
        try:
            threading._shutdown()
            atexit._run_exitfuncs()
            sys.stdout.flush()
            sys.stderr.flush()
        finally:
            os._exit(status)


def _adopt_request(connection: socket.socket) -> list[str]:
    """Give this process the streams, environment and directory of the request, and return its arguments."""
    child.die_with_parent()
    os.setsid()
    _, streams, _, _ = socket.recv_fds(connection, 1, 3)
    for number, descriptor in enumerate(streams):
        os.dup2(descriptor, number)
        os.close(descriptor)
    sys.stdin, sys.stdout, sys.stderr = (
        open(number, mode, buffering=1, encoding=old.encoding, errors=old.errors, closefd=False)  # noqa: SIM115
        for number, (mode, old) in enumerate(zip("rww", (sys.stdin, sys.stdout, sys.stderr), strict=True))
    )
    with connection.makefile("rb") as file:
        words, environment, directory, umask, path = marshal.load(file)  # noqa: S302 - only this user can connect
    os.chdir(directory)
    os.umask(umask)
    _replace_environment(environment)
    os.environ.pop(child.PARENT_VARIABLE, None)
    first = filter(None, environment.get("PYTHONPATH", "").split(os.pathsep))
    sys.path[:] = dict.fromkeys([*first, *path, *sys.path])
    return words


def _replace_environment(environment: Mapping[str, str]) -> None:
    for name in os.environ.keys() - environment.keys():
        del os.environ[name]
    os.environ.update(environment.items() - os.environ.items())


def _exit_with_client(connection: socket.socket) -> NoReturn:
    with suppress(OSError):
        connection.recv(1)
    os._exit(1)


def _run_program(words: Sequence[str]) -> None:
    option, program, *arguments = words
    if option == "-c":
        sys.argv = [option, *arguments]
        sys.path.insert(0, "")
        sys.modules["__main__"] = module = types.ModuleType("__main__")
        exec(program, vars(module))  # noqa: S102
    elif program in (COMMAND, "raftstorage.ops.cli"):
        sys.argv = [COMMAND, *arguments]
        child.subprocess = local.subprocess = node_process.subprocess = FORKING_SUBPROCESS
        os.execve = _raise_exec
        try:
            importlib.import_module("raftstorage.ops.cli").app()
        except _Exec as call:
            _python, command, environment = call.args
        _replace_environment(environment)
        _run_program(command[command.index("-m") :])
    else:
        sys.argv = [program, *arguments]
        if program == "raftstorage.node":
            node_timers.install_handlers()
        runpy.run_module(program, run_name="__main__", alter_sys=True)


class _Exec(BaseException):
    """Replaces the call of `os.execve` with which `raftstorage serve` becomes a node, and has its arguments."""


def _raise_exec(*arguments: object) -> NoReturn:
    raise _Exec(*arguments)
