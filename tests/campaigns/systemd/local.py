"""Machines and a site for CI: local processes with a backup directory, and a ZODB application instead of Plone."""

from __future__ import annotations

import os
import re
import shlex
import shutil
import subprocess
import sys
import urllib.request
from collections.abc import Sequence
from pathlib import Path

import ZODB
from BTrees.OOBTree import OOBTree
from raftstorage.client import ClientStorage
from raftstorage.ops.local import free_ports
from ZODB.blob import Blob

from tests.campaigns.systemd.machines import ALL_NODES, Machines
from tests.campaigns.systemd.manual import ROOT, UNIT
from tests.campaigns.systemd.site import Site

PROGRAMS = Path(sys.executable).parent
SFTP_SERVER = Path("/usr/lib/openssh/sftp-server")
MOCKS = Path(__file__).with_name("mock.sh")


class LocalMachines(Machines):
    """The admin machine finds `python` and `raftstorage` on this process's PATH.

    With `has_addresses`, each node listens at its own name, which must resolve to a local address.
    """

    timeout_seconds, poll_seconds, timing_options = 300.0, 0.5, "election-ticks = 40\n"

    def __init__(self, directory: Path, nodes: Sequence[int] = ALL_NODES, *, has_addresses: bool = False) -> None:
        super().__init__(directory)
        self._nodes, self._ports = nodes, free_ports(2 * max(nodes))
        (exec_start,) = re.findall(r"(?m)^ExecStart=(.*)", (ROOT / UNIT).read_text())
        self._variables = {
            "MACHINES": str(directory),
            "PROGRAMS": str(PROGRAMS),
            "SFTP_SERVER": str(SFTP_SERVER),
            "EXEC_START": exec_start,
            "HAS_ADDRESSES": "yes" if has_addresses else "",
            "PORTS": " ".join(map(str, self._ports)),
        }
        for name in ("shared", "site"):
            (directory / name).mkdir()
        for number in nodes:
            self._install(number)
            self.callback(self._kill, number)

    def call(self, commands: str) -> tuple[int, str]:
        if not self._variables["HAS_ADDRESSES"]:
            for number in self._nodes:
                commands = commands.replace(f"node-{number}:7441", f"localhost:{self._ports[number - 1]}")
        commands = commands.replace("/mnt/raftstorage", f"{self.directory}/shared")
        done = subprocess.run(
            ["timeout", str(self.timeout_seconds), "bash", "-ec", f". {MOCKS}\n{commands}"],
            cwd=self.directory,
            env=os.environ | self._variables,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
        return done.returncode, done.stdout.strip()

    def run_as(self, login: str, commands: str) -> str:
        # The mocks are shell functions, so a new shell would run this machine's real `systemctl`.
        return self.run(f"ssh {login} {shlex.quote(commands)}")

    def replace_nodes(self, *numbers: int) -> None:
        for number in numbers:
            self._kill(number)
            shutil.rmtree(self.directory / f"node-{number}")
            self._install(number)

    def fetch_metrics(self, number: int) -> str:
        url = f"http://127.0.0.1:{self._ports[-number]}/metrics"
        with urllib.request.urlopen(url, timeout=self.timeout_seconds) as page:
            return page.read().decode()

    def find_machine(self, address: str) -> int:
        return self._ports.index(int(address.rpartition(":")[2])) + 1

    def _install(self, number: int) -> None:
        for path in ("etc/raftstorage/tls", "var/lib/raftstorage"):
            (self.directory / f"node-{number}" / path).mkdir(parents=True)

    def _kill(self, number: int) -> None:
        self.run(f"SIGNAL=KILL ssh root@node-{number} systemctl stop raftstorage@{number}")


class ZodbSite(Site):
    """Keeps its uploads as blobs under the root key that Zope uses."""

    def __init__(self, machines: Machines) -> None:
        super().__init__(machines)
        self._home = machines.directory / "site"
        old = ZODB.DB(str(self._home / "Data.fs"), blob_dir=str(self._home / "blobs"))
        with old.transaction() as connection:
            connection.root()["Application"] = OOBTree()
        self._running = [old]
        machines.callback(lambda: [db.close() for db in self._running])

    def start(self, variables: str) -> None:
        uri, tls = self.run(f"{variables}echo $RAFTSTORAGE_URI $RAFTSTORAGE_TLS").split()
        addresses, cache = uri.removeprefix("raftstorage://"), self._home / "instance/var/blobcache"
        storage = ClientStorage(addresses, tls=tls, blob_dir=cache, consistency="latest")
        self._running.append(ZODB.DB(storage))

    def stop(self) -> None:
        self._running.pop().close()

    def stop_old(self) -> None:
        self._running.pop(0).close()

    def put(self, name: str, content: bytes | None) -> None:
        with self._running[-1].transaction() as connection:
            for attempt in connection.transaction_manager.attempts(4):  # as often as Zope
                with attempt:
                    if content is None:
                        del connection.root()["Application"][name]
                    else:
                        connection.root()["Application"][name] = Blob(content)

    def download_all(self) -> dict[str, bytes]:
        def read(blob: Blob) -> bytes:
            with blob.open() as file:
                return file.read()

        with self._running[-1].transaction() as connection:
            return {name: read(blob) for name, blob in connection.root()["Application"].items()}
