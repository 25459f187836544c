"""`raftstorage up` runs a cluster in the foreground, reports the leader, stops cleanly, and keeps its data."""

from __future__ import annotations

import json
import shlex
import signal
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import psutil
import pytest
import transaction
import ZODB
import ZODB.config
from ZODB.utils import z64

from tests.support.command_helpers import read_until
from tests.support.forks import ForkedPopen
from tests.support.membership import raftstorage

SECTION = """
%import raftstorage.client.ssl
<raftstorage>
  server {server}
  <ssl>
    certificate {tls}/tls.crt
    key {tls}/tls.key
    authenticate {tls}/ca.crt
    server-hostname localhost
  </ssl>
</raftstorage>
"""


def up(directory: Path, port: int, *more: str) -> subprocess.Popen[str]:
    args = ["up", "--dir", str(directory), "--port", str(port), *more]
    return ForkedPopen(
        [sys.executable, "-u", "-m", "raftstorage.ops.cli", *args],
        stdout=subprocess.PIPE,
        text=True,
    )


def test_up_reports_leaders_stops_and_restarts(disk_directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    from raftstorage.client import ClientStorage
    from raftstorage.ops.local import free_ports

    port = next(p for p in free_ports(50) if p < 32700)
    directory = disk_directory / "cluster"
    store = str(disk_directory / "store")
    for count, more in enumerate([[], ["--tls", "--blob-store", store]]):
        process = up(directory, port, *more)
        assert process.stdout is not None
        try:
            pids = [int(read_until(process.stdout, rf"node {n} is up .* process (\d+)")[1]) for n in (1, 2, 3)]
            line = r'ZODB\.DB\(ClientStorage\("([^"]*)"(?:, tls="(.*)")?\)\)'
            addresses, tls = read_until(process.stdout, line).groups()
            assert (tls is not None) == bool(more)
            if tls:
                monkeypatch.setenv(*read_until(process.stdout, "export (.*)=(.*)").groups())
            assert addresses == f"127.0.0.1:{port},127.0.0.1:{port + 1},127.0.0.1:{port + 2}"
            leader = int(read_until(process.stdout, r"node (\d) leads")[1])
            if tls:  # configured like ZEO in a zope.conf
                with closing(ZODB.config.storageFromString(SECTION.format(server=addresses, tls=tls))) as storage:
                    assert storage.lastTransaction() > z64
            db = ZODB.DB(ClientStorage(addresses, tls=tls))
            try:
                with db.transaction() as connection:
                    assert connection.root().get("count", 0) == count
                    connection.root()["count"] = count + 1
            finally:
                db.close()
                transaction.abort()

            code, out, err = raftstorage("status", "--json", "--cluster", addresses)
            assert code == 0, err
            assert json.loads(out)["leader"] == f"127.0.0.1:{port + leader - 1}"
            assert (store in out) == bool(more)

            psutil.Process(pids[leader - 1]).kill()
            again = read_until(process.stdout, rf"node {leader} has exited.*: raftstorage (serve .*)")[1]
            assert (store in again) == bool(more)
            assert int(read_until(process.stdout, r"node (\d) leads")[1]) != leader
            served = subprocess.Popen(
                [sys.executable, "-m", "raftstorage.ops.cli", *shlex.split(again)],
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                text=True,
            )
            with served:
                assert served.stdout is not None
                read_until(served.stdout, "now follower")
                if not tls:
                    assert raftstorage("transfer-leader", f"--to={leader}", "--cluster", addresses)[0] == 0
                    read_until(process.stdout, f"node {leader} leads")
                served.kill()

            process.send_signal((signal.SIGTERM, signal.SIGINT)[count])
            read_until(process.stdout, "stopping")
            assert process.wait(60) == 0
            assert not any(psutil.pid_exists(pid) for pid in pids)
        finally:
            process.kill()
            process.wait()
            process.stdout.close()


def test_port_in_use_gives_a_short_error(disk_directory: Path) -> None:
    import socket

    from raftstorage.ops.local import free_ports

    (port,) = free_ports(1)
    with socket.create_server(("127.0.0.1", port)):
        status, _, err = raftstorage("up", "--dir", str(disk_directory / "c"), "--port", str(port))
    assert status == 1
    assert "exit code 4" in err
