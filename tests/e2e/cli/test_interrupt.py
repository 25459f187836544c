"""Ctrl-C ends a command that waits for a node, without a traceback. The node is a mock that never responds."""

from __future__ import annotations

import signal
import socket
import subprocess
import sys
from functools import partial

import pytest

#: One command for each way of calling nodes: a poll, a search for the leader, the catalog, and a session.
SAMPLES = ["status {} --timeout 60", "verify {}", "database list {}", "export Data.fs --cluster {}"]
OTHERS = [
    "member list {}", "transfer-leader {}", "clients {}", "pack {} --days 1", "backup backups --cluster {}",
    "log {}", "top {}", "shell {}", "show 0x0 --cluster {}", "promote {}", "confirm-time {}", "verify {} --all",
    "backup backups --cluster {} --all", "follow {0} --cluster {0}/copy", "blobs verify store --cluster {}",
]  # fmt: skip


@pytest.mark.parametrize("command", [*SAMPLES, *(pytest.param(c, marks=pytest.mark.thorough) for c in OTHERS)])
def test_ctrl_c_ends_a_waiting_command_quietly(command, tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as hung:
        hung.settimeout(60)
        arguments = command.format(f"127.0.0.1:{hung.getsockname()[1]}").split()
        with subprocess.Popen(
            [sys.executable, "-m", "raftstorage.ops", *arguments],
            cwd=tmp_path,
            stderr=subprocess.PIPE,
            text=True,
            preexec_fn=partial(signal.signal, signal.SIGINT, signal.SIG_DFL),  # an ignored signal is inherited
        ) as process:
            try:
                with hung.accept()[0] as connection:
                    connection.recv(1)
                    process.send_signal(signal.SIGINT)
                    errors = process.communicate(timeout=60)[1]
            finally:
                process.kill()
    assert (process.returncode, errors) == (130, "")
