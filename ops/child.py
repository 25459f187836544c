"""Runs a module as the main program, in a process that is killed when its parent exits.

Usage: `python -m raftstorage.ops.child MODULE ARG...`. The nodes of a local cluster and the writers of a drill are
started this way, so that they do not outlive a parent that is killed. This only works on Linux; on other systems
the parent has to stop its children itself.
"""

from __future__ import annotations

import ctypes
import os
import runpy
import signal
import subprocess
import sys
from typing import Any

from raftstorage.proto.settings.upkeep import PARENT_VARIABLE as PARENT_VARIABLE
from raftstorage.proto.util.child_commands import build_python_command, build_python_environment

_PR_SET_PDEATHSIG = 1


def spawn_module(module: str, *arguments: str, **options: Any) -> subprocess.Popen[Any]:
    """Run `module` in a new session, until the calling thread exits at the latest. `options` are for Popen."""
    command = build_python_command("-m", "raftstorage.ops.child", module, *arguments)
    environment = build_python_environment() | {PARENT_VARIABLE: str(os.getpid())}
    return subprocess.Popen(command, env=environment, start_new_session=True, **options)


def die_with_parent() -> None:
    """Ask the kernel to kill this process when the parent thread that started it exits.

    Exits immediately if the parent process is already gone.
    """
    parent = os.environ.pop(PARENT_VARIABLE, "")
    if sys.platform != "linux":
        return
    library = ctypes.CDLL(None, use_errno=True)
    if library.prctl(_PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0) != 0:
        error = ctypes.get_errno()
        raise OSError(error, os.strerror(error))
    if parent and os.getppid() != int(parent):
        sys.exit(1)


if __name__ == "__main__":
    die_with_parent()
    del sys.argv[0]
    runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
