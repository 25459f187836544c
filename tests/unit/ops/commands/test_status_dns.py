"""`raftstorage status` while name resolution is slow."""

from __future__ import annotations

import threading

import pytest
from raftstorage.ops.cli import app
from typer.testing import CliRunner

from tests.support.dns import V4
from tests.support.in_process import start_nodes


@pytest.mark.integration
def test_status_waits_for_the_second_name_server_unless_it_has_a_timeout(tmp_path, names):
    def answer() -> None:
        names.known["node.test", V4] = ["127.0.0.1"]
        names.unblocked.set()

    with start_nodes(tmp_path) as nodes:
        command = ["status", nodes.addresses.replace("127.0.0.1", "node.test")]
        second_server = threading.Timer(3.0, answer)  # later than the default --timeout
        probe = CliRunner().invoke(app, [*command, "--timeout=0.1"])
        assert probe.exit_code == 1 and "timed out after 0 s" in probe.stdout
        second_server.start()
        assert CliRunner().invoke(app, command).exit_code == 0
