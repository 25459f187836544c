"""Starts the process of a `PrivateNode`. This module imports little, so that a command can do that first."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager

from raftstorage.proto.util.child_commands import build_python_command, build_python_environment

_spare_processes: list[subprocess.Popen[bytes]] = []


def take_process() -> subprocess.Popen[bytes]:
    """Return a process that waits for its arguments, as `node/private_launcher.py` describes."""
    if _spare_processes:
        return _spare_processes.pop()
    return subprocess.Popen(
        build_python_command("-m", "raftstorage.node.private_launcher"),
        bufsize=0,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        env=build_python_environment(),
        start_new_session=True,  # Ctrl-C must reach only this process
    )


@contextmanager
def start_spare_process() -> Iterator[None]:
    """Start the process that the next `take_process` returns. It is killed if the block does not take it."""
    _spare_processes.append(take_process())
    try:
        yield
    finally:
        while _spare_processes:
            with _spare_processes.pop() as process:
                process.kill()
