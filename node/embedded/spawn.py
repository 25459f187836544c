"""Starts the daemon (`daemon.py`) that owns a data directory while several processes use it."""

from __future__ import annotations

import fcntl
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO

from raftstorage.node.datadir.identity import DirectoryError, acquire_lock
from raftstorage.node.embedded.named_databases import refuse_database_name
from raftstorage.node.service.settings import ServiceSettings
from raftstorage.proto.util.child_commands import build_python_command, build_python_environment
from raftstorage.proto.util.presence import exists
from raftstorage.proto.util.threads import get_unpatched

#: The daemon prints this line when it has finished its imports and is about to wait for the directory lock.
WAITING_LINE = "waits\n"


@contextmanager
def spawn_lock(path: Path, timeout: float = 0.0) -> Iterator[bool]:
    """Hold the lock that prevents other processes from starting a daemon for this directory.

    Yields False if another process held the lock for `timeout` seconds, which means that its daemon is still
    starting. Raises OSError if the directory cannot be opened.
    """
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        try:
            acquire_lock(descriptor, timeout)
        except BlockingIOError:
            yield False
            return
        except OSError:  # the file system cannot lock directories, so only the `lock` file decides
            pass
        try:
            yield True
        finally:
            with suppress(OSError):
                fcntl.flock(descriptor, fcntl.LOCK_UN)  # a forked child may share the descriptor
    finally:
        os.close(descriptor)


def is_daemon_starting(path: Path) -> bool:
    """Return whether a daemon is about to take the directory."""
    try:
        with spawn_lock(path) as acquired:
            return not acquired
    except OSError:  # the directory does not exist yet, or opening it will report the error
        return False


def spawn_successor(path: Path, limits: ServiceSettings) -> bool:
    """Start a daemon that takes the directory as soon as this process releases it.

    Blocks until the daemon is waiting for the lock, which includes Python's startup time. Returns False if the
    daemon could not be started.
    """
    try:
        with _spawn(path, limits, "next") as output:
            return output.readline() == WAITING_LINE
    except OSError:
        return False


def spawn_daemon(path: Path, limits: ServiceSettings, *, create: bool) -> str:
    """Start a daemon for a process that cannot own the directory, unless another process is already starting one.

    Blocks until the daemon is serving. Returns an empty string on success, and otherwise an error message.
    """
    try:
        refuse_database_name(path)
        if create:
            path.mkdir(parents=True, exist_ok=True)
        with spawn_lock(path) as acquired:
            return _spawn_and_wait(path, limits, "create" if create else "found") if acquired else ""
    except DirectoryError as error:
        return str(error)
    except OSError as error:
        return f"{path} cannot be used: {error.strerror}"


def _spawn_and_wait(path: Path, limits: ServiceSettings, mode: str) -> str:
    try:
        with _spawn(path, limits, mode) as output:
            return output.read().removeprefix(WAITING_LINE).strip()
    except OSError as error:
        return f"cannot start the daemon that {path} requires: {error}"


def _spawn(path: Path, limits: ServiceSettings, mode: str) -> IO[str]:
    """Start the daemon and return its stdout, which it closes once it is serving.

    The daemon is not a child of this process, because the application may wait for all of its children.
    """
    sizes = (str(limits.max_record_bytes), str(limits.max_transaction_bytes))
    command = build_python_command(
        "-m", "raftstorage.node.embedded", str(path), mode, *sizes, python=_python_executable()
    )
    command += filter(None, [limits.blob_store])
    # `subprocess` is not usable under gevent: the original module depends on functions that gevent patches, and
    # gevent's version works only in the main thread.
    spawn, wait, close = (
        get_unpatched("os", name) or getattr(os, name) for name in ("posix_spawnp", "waitpid", "close")
    )
    reading, writing = os.pipe()
    try:
        streams = [
            (os.POSIX_SPAWN_DUP2, writing, 1),
            (os.POSIX_SPAWN_OPEN, 0, os.devnull, os.O_RDONLY, 0),
            (os.POSIX_SPAWN_OPEN, 2, os.devnull, os.O_WRONLY, 0),
        ]
        # Some Python builds do not support `setsid=True`, so the daemon calls setsid itself. Until then, a
        # separate process group shields it from a Ctrl-C that is meant for the application.
        pid = spawn(command[0], command, build_python_environment(), file_actions=streams, setpgroup=0)
    except BaseException:
        close(reading)
        raise
    finally:
        close(writing)
    with suppress(ChildProcessError):  # the application already reaped the child, or ignores SIGCHLD
        wait(pid, 0)  # the child exits as soon as it has forked the daemon
    return os.fdopen(reading, errors="replace")


def _python_executable() -> str:
    """Return the path of the Python interpreter.

    If Python is embedded in another program, such as uWSGI, `sys.executable` names that program instead.
    """
    if "python" in Path(sys.executable or "").name:
        return sys.executable
    name = f"python{sys.version_info.major}.{sys.version_info.minor}"
    candidates = (Path(prefix, "bin", name) for prefix in (sys.prefix, sys.base_prefix))
    return next((str(place) for place in candidates if exists(place)), "python3")
