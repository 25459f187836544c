"""Runs a campaign in its own network, mount and PID namespaces."""

from __future__ import annotations

import os
import subprocess
import sys
import threading
from pathlib import Path
from typing import IO

import typer

ROOT = Path(__file__).parents[2]


def run_in_namespaces(command: list[str], forwards_input: bool) -> int:
    """Run `command` as PID 1 of new namespaces, so that every process it starts exits with it.

    The command exits when its standard input closes, and therefore when this process exits.
    """
    unshare = ["unshare", "--net", "--mount", "--pid", "--mount-proc", "--fork", "--kill-child"]
    child = subprocess.Popen([*unshare, *command], cwd=ROOT, stdin=subprocess.PIPE, start_new_session=True)
    assert child.stdin
    if forwards_input:
        namespaces = f"--target={child.pid} --net --mount --pid=/proc/{child.pid}/ns/pid_for_children"
        typer.echo(f"for a shell in the cluster's namespaces, run: nsenter {namespaces}")
        threading.Thread(target=_forward_input, args=[child.stdin], daemon=True).start()
    try:
        return child.wait()
    finally:
        child.stdin.close()
        child.wait()


def _forward_input(pipe: IO[bytes]) -> None:
    with pipe:
        while data := os.read(sys.stdin.fileno(), 4096):
            pipe.write(data)
            pipe.flush()
