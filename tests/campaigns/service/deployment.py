"""The page's deployment: three nodes with TLS, HAProxy, and the application in a network namespace of its own.

The nodes listen on the campaign's loopback interface, which the application cannot reach.
"""

from __future__ import annotations

import os
import re
import shutil
import signal
import subprocess
import sys
import urllib.request
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Self

import psycopg2
from raftstorage.ops.local import LocalCluster

from tests.support.manual import DOCS, read_blocks
from tests.support.polling import wait_for

PAGE = "guide/python-service.md"
PROXY_HOST, APPLICATION_HOST = "10.0.0.1", "10.0.0.2"
OUTBOX_WORKERS = 2
_ON_APPLICATION_HOST = ("nsenter", "--net=/run/netns/application")
_CREATE_NETWORK = f"""
mkdir -p /run/netns && mount -t tmpfs none /run/netns
ip link set lo up
ip netns add application
ip link add proxy type veth peer name application netns application
ip address add {PROXY_HOST}/24 dev proxy && ip link set proxy up
ip -n application address add {APPLICATION_HOST}/24 dev application
ip -n application link set application up && ip -n application link set lo up
"""
_ISSUE_CERTIFICATES = f"""
raftstorage certs init
raftstorage certs issue node --role peer --host 127.0.0.1,{PROXY_HOST}
raftstorage certs issue alice --role operator
raftstorage certs issue app --role writer/1
"""


def read_commands(heading: str) -> list[str]:
    """Return a section's shell blocks, with the campaign's addresses and without `pip`."""
    replacements = {
        r"(?m)^pip .*\n": "",
        r"(?m)^export LEDGER_DSN=.*\n": "",
        r"node-1:7441,node-2:7441,node-3:7441": f"{PROXY_HOST}:7441,{PROXY_HOST}:7442",
        r"node-1:7441": f"{PROXY_HOST}:7441",
        r"127\.0\.0\.1:8080": f"{APPLICATION_HOST}:8080",
    }
    blocks = read_blocks(PAGE, heading)
    for pattern, replacement in replacements.items():
        blocks = [re.sub(pattern, replacement, block) for block in blocks]
    return blocks


class Deployment:
    """Runs the nodes and HAProxy while the context is open. Each program logs to a file in `directory`."""

    address = f"{APPLICATION_HOST}:8080"

    def __init__(self, directory: Path, dsn: str) -> None:
        self._directory = directory
        path = os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"], "/usr/sbin"])
        # gunicorn creates its control socket in HOME.
        self._environment = {"PATH": path, "HOME": str(directory), "TMPDIR": str(directory), "LEDGER_DSN": dsn}
        (self._variables,) = read_commands("Set the URI")
        self._programs: dict[str, tuple[subprocess.Popen[bytes], str]] = {}
        self._cleanup = ExitStack()

    def __enter__(self) -> Self:
        self._run(_CREATE_NETWORK + _ISSUE_CERTIFICATES)
        cluster = LocalCluster(3, self._directory / "nodes", tls=self._directory / "certs/node")
        self.cluster = self._cleanup.enter_context(cluster)
        (self._directory / "haproxy.cfg").write_text(self._configure_haproxy())
        self._cleanup.callback(self._kill, self._spawn("haproxy", "haproxy -db -n 200 -f haproxy.cfg"))
        return self

    def __exit__(self, *_: object) -> None:
        for process, _script in self._programs.values():
            self._kill(process)
        self._cleanup.close()

    def start_application(self, framework: str, server: str) -> None:
        """Import the old database, create the ledger, start the server, and place the page's order."""
        shutil.copy(DOCS / "examples/outbox.py", self._directory)
        (self._directory / "shop.py").write_text(*read_blocks(PAGE, framework, "python"))
        self._run("".join(read_commands("Move the data")), *_ON_APPLICATION_HOST)
        (outbox,) = read_commands("Send mail and write SQL through an outbox")
        create_table, self._worker = outbox.splitlines()
        self._run(create_table)
        *servers, place_order = read_commands("Run the server")
        (start,) = (block for block in servers if f" {server}" in block)
        self._start_program("server", start)
        wait_for(lambda: " 204 " in self._run(f"{place_order.strip()} || true"), "the server", 60, interval=0.5)

    def start_workers(self) -> None:
        for number in range(OUTBOX_WORKERS):
            self._start_program(f"worker-{number}", self._worker)

    def kill_leader_and_application(self) -> None:
        """Send SIGKILL to the leader, the server and the workers. Then start the server and the workers again.

        A lock on the ledger first stops each worker in the middle of a batch, where a crash could lose jobs.
        """
        self.check_programs()
        with closing(psycopg2.connect(self._environment["LEDGER_DSN"])) as sql, sql.cursor() as cursor:

            def count_waiting_workers() -> int:
                cursor.execute("SELECT count(*) FROM pg_locks WHERE NOT granted")
                return cursor.fetchone()[0]

            cursor.execute("LOCK TABLE ledger")
            wait_for(lambda: count_waiting_workers() == OUTBOX_WORKERS, "the workers' inserts", 60)
            self.cluster.kill(self.cluster.leader(timeout=60))
            for process, _script in self._programs.values():
                self._kill(process)
        self.cluster.leader(timeout=60)
        for name, (_process, script) in self._programs.items():
            self._start_program(name, script)

    def check_programs(self) -> None:
        exited = [name for name, (process, _script) in self._programs.items() if process.poll() is not None]
        assert not exited, f"{exited} exited: see the logs"

    def transfer_leader(self) -> None:
        self._run(f"raftstorage transfer-leader --cluster {self.cluster.addresses} --tls certs/alice --timeout 60")

    def export(self) -> Path:
        options = f"--blob-dir export-blobs --cluster {self.cluster.addresses} --tls certs/alice"
        self._run(f"raftstorage export Export.fs {options}")
        return self._directory / "Export.fs"

    def read_metrics(self) -> str:
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with opener.open(f"http://{APPLICATION_HOST}:9442/metrics", timeout=30) as response:
            return response.read().decode()

    def _configure_haproxy(self) -> str:
        """Return the manual's configuration for a cluster without read replicas, which lists the voters twice."""
        (printed,) = read_blocks("operations/monitoring.md", "Health checks", "haproxy")
        voters = ""
        for i in self.cluster.members:
            metrics_port = self.cluster.metrics_address(i).rpartition(":")[2]
            voters += f"    server node-{i + 1} {self.cluster.address(i)} port {metrics_port}\n"
        return re.sub(r"(?m)(^    server .*\n)+", voters, printed)

    def _run(self, script: str, *prefix: str) -> str:
        command = [*prefix, "bash", "-ec", script]
        done = subprocess.run(command, cwd=self._directory, env=self._environment, capture_output=True, text=True)
        assert done.returncode == 0, f"{script}\n{done.stdout}{done.stderr}"
        return done.stdout

    def _start_program(self, name: str, script: str) -> None:
        self._programs[name] = self._spawn(name, self._variables + script, *_ON_APPLICATION_HOST), script

    def _spawn(self, name: str, script: str, *prefix: str) -> subprocess.Popen[bytes]:
        with (self._directory / f"{name}.log").open("ab") as log:
            return subprocess.Popen(
                [*prefix, "bash", "-ec", script],
                cwd=self._directory,
                env=self._environment,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    @staticmethod
    def _kill(process: subprocess.Popen[bytes]) -> None:
        if process.poll() is None:
            os.killpg(process.pid, signal.SIGKILL)
            process.wait()
