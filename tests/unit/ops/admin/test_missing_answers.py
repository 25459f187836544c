"""Commands whose nodes answer late or never. The nodes are real, and the delays and the firewall are mocks."""

from __future__ import annotations

import asyncio
import signal
import socket
import subprocess
import sys
import threading
from contextlib import closing

import pytest
from raftstorage.client.cluster.catalog import Catalog
from raftstorage.node.rpc.server import Server
from raftstorage.ops.admin import leader, members, polling
from raftstorage.ops.cli import app
from raftstorage.ops.commands import browse
from raftstorage.proto.transport import dialing
from typer.testing import CliRunner

from tests.support.in_process import SECONDS, Nodes

pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("as_command")]

#: The limits that do not depend on --timeout, and the delay of a slow call.
SHORT_SECONDS, SLOW_SECONDS = 0.05, 0.6


@pytest.fixture
def delay(monkeypatch):
    """A function that delays the calls of a method. It returns an event that such a call sets."""
    monkeypatch.setattr(polling, "STATUS_TIMEOUT_SECONDS", SHORT_SECONDS)
    admit, is_called = Server._admit, threading.Event()

    def delay(method, seconds):
        async def admit_late(server, call, handler):
            if call.headers[":path"].endswith(f"/{method}"):
                is_called.set()
                await asyncio.sleep(seconds)
            await admit(server, call, handler)

        monkeypatch.setattr(Server, "_admit", admit_late)
        return is_called

    return delay


def run(*arguments, timeout=SECONDS):
    done = CliRunner().invoke(app, [*arguments, f"--timeout={timeout}"], catch_exceptions=False)
    return done.exit_code, done.output


def create_database(node, name):
    Catalog(node.addresses, timeout=SECONDS).create(name)


def test_drop_waits_for_a_slow_status(shared_nodes, delay):
    create_database(shared_nodes, "slow")
    delay("Status", SLOW_SECONDS)
    status, output = run("database", "drop", "slow", "--yes", "--cluster", shared_nodes.addresses)
    assert (status, output.startswith("dropped slow")) == (0, True), output


def test_drop_distinguishes_a_missing_status_from_a_missing_database(shared_nodes, delay):
    create_database(shared_nodes, "silent")
    delay("Status", SECONDS)
    for name, reason in (("silent", "no node has reported its clients"), ("absent", "no such database")):
        status, output = run("database", "drop", name, "--yes", "--cluster", shared_nodes.addresses, timeout=2)
        assert (status, reason in output) == (1, True), output
    assert "silent" in [each.name for each in Catalog(shared_nodes.addresses, timeout=SECONDS).list().databases]


def test_browse_waits_for_a_slow_status_and_warns_without_one(shared_nodes, delay, capsys):
    create_database(shared_nodes, "browsed")
    delay("Status", SLOW_SECONDS)
    assert "browsed" in browse._list_ids(shared_nodes.addresses, SECONDS)
    assert not capsys.readouterr().err
    delay("Status", SECONDS)
    assert browse._list_ids(shared_nodes.addresses, SHORT_SECONDS) == {}
    assert "cannot list the other databases" in capsys.readouterr().err


def test_verify_waits_for_the_leader_before_it_reports_a_missing_database(shared_nodes, monkeypatch):
    read, timeouts = leader._LeaderRead, set()
    monkeypatch.setattr(leader, "_LeaderRead", lambda *args: timeouts.add(args[1]) or read(*args))
    status, output = run("verify", f"{shared_nodes.addresses}/absent")
    assert (status, "there is no database 'absent'" in output, timeouts) == (1, True, {SECONDS}), output


@pytest.mark.parametrize("arguments", [[], ["end", "1a", "--cluster"]], ids=["list", "end"])
def test_clients_does_not_take_silence_for_an_empty_list(shared_nodes, delay, arguments):
    delay("Clients", SECONDS)
    status, output = run("clients", *(arguments or ["--cluster"]), shared_nodes.addresses, timeout=1)
    assert (status, "no client" in output) == (1, False), output


def test_status_denies_a_database_only_while_the_cluster_has_a_leader(tmp_path):
    with closing(Nodes(tmp_path)) as nodes:
        nodes.wait_for_features()
        lagging = nodes.wait_for_leader() % 3 + 1
        status, output = run("status", f"{nodes.members[nodes.wait_for_leader()]}/shop")
        assert (status, "there is no database 'shop'" in output) == (1, True), output
        nodes.stop(lagging)
        create_database(nodes, "shop")
        for number in list(nodes.nodes):
            nodes.stop(number)
        nodes.start(lagging)
        for addresses in (nodes.addresses, nodes.members[lagging]):
            for command in ("status", "top", "clients"):
                status, output = run(command, "--cluster", f"{addresses}/shop")
                assert (status, "no database" in output, "majority" in output) == (1, False, True), output


def test_a_silent_leader_is_dialed_through_relays_as_soon_as_they_are_known(tmp_path, monkeypatch):
    """The direct dial would last for longer than the command's timeout."""
    monkeypatch.setattr(leader, "SILENT_NODE_SECONDS", SLOW_SECONDS)
    monkeypatch.setattr(leader._LeaderCall, "_choose_read_seconds", lambda *_: SECONDS)
    dial = dialing.dial

    def dial_behind_firewall(address):
        is_blocked = threading.current_thread() is threading.main_thread() and address[1] == blocked
        return dial(silent.getsockname() if is_blocked else address)

    with closing(Nodes(tmp_path)) as nodes, socket.create_server(("127.0.0.1", 0), backlog=100) as silent:
        blocked = int(nodes.members[nodes.wait_for_leader()].rpartition(":")[2])
        monkeypatch.setattr(dialing, "dial", dial_behind_firewall)
        assert len(members.list_members(list(nodes.members.values()), SECONDS / 4).members) == 3


@pytest.mark.parametrize(
    ("method", "arguments", "number"),
    [
        ("ChangeMembers", ["member", "promote", "1"], signal.SIGTERM),
        ("Databases", ["member", "list"], signal.SIGHUP),
        ("Status", ["status"], signal.SIGTERM),
        ("ChangeDatabases", ["database", "create", "never"], signal.SIGTERM),
        ("Verify", ["verify"], signal.SIGTERM),
    ],
)
def test_a_signal_ends_a_waiting_command_quietly(shared_nodes, delay, method, arguments, number):
    is_called = delay(method, SECONDS)
    port = shared_nodes.addresses.rpartition(":")[
        2
    ]  # a task outlives its channel only while other channels are closed
    addresses = ",".join(f"{host}:{port}" for host in ("127.0.0.1", "localhost", "LOCALHOST"))
    options = ["--cluster", addresses, f"--timeout={SECONDS}"]
    command = [sys.executable, "-m", "raftstorage", *arguments, *options]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as process:
        assert is_called.wait(SECONDS)
        process.send_signal(number)
        assert (process.communicate(timeout=SECONDS)[1], process.returncode) == ("", 128 + number)
