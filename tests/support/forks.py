"""`ForkedPopen` starts a Python program from the fork server, which has already imported the product.

A new interpreter needs longer for those imports than most tests need for their work. A forked program is a
separate process with its own pid, streams and signals. It differs from a new interpreter in these ways:

- Its parent is the fork server, whose resource limits it inherits. It ends with that server at the latest.
- The interpreter's options and the variables that act at startup, such as PYTHONHASHSEED, are the server's.
- It runs its `atexit` functions, but does not finalize the interpreter.

This module imports only the standard library, because `main` must start quickly.
"""

from __future__ import annotations

import marshal
import os
import select
import socket
import struct
import subprocess
import sys
import threading
from collections.abc import Sequence
from typing import Any

#: The fork server responds with two such numbers: the new process's pid, and later its return code.
NUMBER = struct.Struct("i")
#: The interpreter options that make no difference to a forked program, whose output is line-buffered.
_IGNORED_OPTIONS = ("-P", "-u")


class ForkServer:
    """The fork server of this process. The programs that it forks use the same server."""

    address = ""
    _lock = threading.Lock()
    _process: subprocess.Popen[bytes]

    @classmethod
    def start(cls) -> str:
        """Start the server unless it is running, and return the path of its socket."""
        import tempfile

        with cls._lock:
            if not cls.address:
                address = os.path.join(tempfile.mkdtemp(prefix="forks-"), "socket")  # noqa: PTH118
                os.environ.setdefault("GRPC_VERBOSITY", "NONE")  # as `python -m raftstorage.node` does
                program = f"import sys; sys.path[:] = {sys.path!r}; "
                program += "from tests.support.fork_server import main; main()"
                with socket.socket(socket.AF_UNIX) as listener:
                    listener.bind(address)
                    listener.listen()
                    cls._process = subprocess.Popen(
                        [sys.executable, "-c", program, str(listener.fileno())],
                        stdin=subprocess.PIPE,  # the server exits when this pipe ends
                        pass_fds=[listener.fileno()],
                        start_new_session=True,
                    )
                cls.address = address
            return cls.address


class ForkedPopen(subprocess.Popen):
    """A Popen for `python -m MODULE ...` and `python -c CODE ...`. The process always has its own session."""

    def _execute_child(self, args, executable, preexec_fn, close_fds, pass_fds, cwd, env, *more: Any) -> None:
        _startupinfo, _creationflags, shell, *pipes = more[:9]
        python, *words = map(os.fspath, args)
        while words[0] in _IGNORED_OPTIONS:
            del words[0]
        if python != sys.executable or words[0] not in ("-m", "-c") or preexec_fn or pass_fds or shell:
            raise ValueError(f"cannot fork {args} with these options: use subprocess.Popen")
        environment = dict(os.environ if env is None else env)
        os.umask(umask := os.umask(0o022))
        request = (words, environment, os.path.abspath(cwd or "."), umask, sys.path)  # noqa: PTH100
        given = (pipes[0], pipes[3], pipes[5])  # the child's ends of standard input, output and error
        streams = [number if each == -1 else each for number, each in enumerate(given)]

        self._status_lock = threading.Lock()
        self._connection = socket.socket(socket.AF_UNIX)
        self._connection.connect(ForkServer.address or ForkServer.start())
        socket.send_fds(self._connection, [b"."], streams)
        self._connection.sendall(marshal.dumps(request))
        self._close_pipe_fds(*pipes)
        self.pid = self._receive_number()

    def _receive_number(self) -> int:
        if not (data := self._connection.recv(NUMBER.size, socket.MSG_WAITALL)):
            raise ChildProcessError("the fork server has exited: see its standard error")
        return NUMBER.unpack(data)[0]

    def poll(self) -> int | None:
        return self._read_status(0.0)

    def wait(self, timeout: float | None = None) -> int:
        if (status := self._read_status(timeout)) is None:
            raise subprocess.TimeoutExpired(self.args, timeout)
        return status

    def _read_status(self, timeout: float | None) -> int | None:
        """Return the return code, or None after `timeout` seconds. Several threads may wait at the same time."""
        with self._status_lock:
            if self.returncode is not None:
                return self.returncode
            connection = self._connection.dup()  # another thread may close the original
        with connection:
            poller = select.poll()
            poller.register(connection, select.POLLIN)
            if not poller.poll(None if timeout is None else max(0.0, timeout) * 1000):
                return None
        with self._status_lock:
            if self.returncode is None:
                self.returncode = self._receive_number()
                self._connection.close()
            return self.returncode


def main(address: str, arguments: Sequence[str]) -> None:
    """Run a module with this process's streams, and exit with its status. It ends if this process does."""
    ForkServer.address = address
    status = ForkedPopen([sys.executable, "-m", "raftstorage.ops.child", *arguments]).wait()
    os._exit(status if status >= 0 else 128 - status)
