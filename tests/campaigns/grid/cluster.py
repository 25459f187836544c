"""Three nodes with TLS, with the means to emulate their volumes and links."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

from raftstorage.ops.admin.polling import StatusClient
from raftstorage.ops.certificates.authority import LocalCertificates
from raftstorage.ops.local import ClusterError
from raftstorage.proto import admin_pb2
from raftstorage.proto.transport.tls import TLS_VARIABLE, client_access

from tests.bench.cold_servers import ColdCluster
from tests.campaigns.grid.content import DATABASES, SITE_DATABASE
from tests.support.polling import wait_for
from tests.support.released import Release

NODES = range(3)
#: The indexes of the leader at the start of each operation, and of the node that a replacement loses.
LEADER, REPLACED = 0, 2


def name_zone(i: int) -> str:
    """Return the zone of node `i`. Each node has its own, so that a client can choose the node that it reads."""
    return f"zone-{i + 1}"


class CommandFailed(Exception):
    pass


class GridCluster(ColdCluster):
    """The cluster in `directory`. Set the attributes before it starts."""

    def __init__(self, release: Release, directory: Path, tls: LocalCertificates, nodes: int = len(NODES)) -> None:
        # A real site is larger than the log that its nodes keep, so a new node needs a snapshot.
        super().__init__(nodes, directory, start_timeout=120, tls=tls.node, log_keep_mib=0)
        self.release = release
        self.tls = tls
        self._status_clients = {name: StatusClient([], client_access(tls.operator), name) for name in DATABASES}
        self.volumes = []
        self.arguments: list[str] = []
        self.variables: list[dict[str, str]] = [dict(release.environment) for _ in NODES]

    def close(self) -> None:
        for client in self._status_clients.values():
            client.close()
        super().close()

    def locate(self, database: str = SITE_DATABASE) -> str:
        return f"{self.addresses}/{database}"

    def python(self, i: int) -> str:
        return self.release.python

    def environment(self, i: int) -> dict[str, str]:
        return self.variables[i]

    def command(self, i: int) -> list[str]:
        return [*super().command(i), "--zone", name_zone(i), *self.arguments]

    def node_directory(self, i: int) -> Path:
        return self.find_volume(i) / "node"

    def find_volume(self, i: int) -> Path:
        return self.directory / f"volume-{i + 1}"

    def list_pids(self) -> list[int]:
        """Return the pids of the running nodes. Another thread may be starting or killing a node."""
        return [process.popen.pid for process in list(self._processes.values())]

    def run_command(self, *arguments: object, database: str = "") -> None:
        """Run the release's `raftstorage` on this cluster, and raise CommandFailed if it fails."""
        command = [sys.executable, "-m", "raftstorage.ops.cli", *map(str, arguments)]
        command += ["--cluster", self.locate(database) if database else self.addresses]
        environment = self.release.add_to_environment(**{TLS_VARIABLE: str(self.tls.operator)})
        done = subprocess.run(command, env=environment, capture_output=True, text=True)
        if done.returncode:
            raise CommandFailed(f"raftstorage {arguments[0]} failed: {done.stderr or done.stdout}")

    def choose_leader(self) -> None:
        """Make node LEADER the leader."""
        if self.leader(60) != LEADER:
            self.wait_until_caught_up()
            self.run_command("transfer-leader", "--to", self.node_id(LEADER))

    def read_database_status(self, i: int, database: str = SITE_DATABASE) -> admin_pb2.StatusReply:
        (status,) = self._status_clients[database].query(10, [self.address(i)])
        if status.reply is None:
            raise ClusterError(status.error)
        return status.reply

    def read_leader_status(self) -> admin_pb2.StatusReply:
        return self.read_database_status(self.leader(60))

    def wait_until_caught_up(self) -> None:
        """Wait until every node has applied what the leader has committed so far."""
        index = self.read_leader_status().commit_index

        def has_caught_up() -> bool:
            return all(self.status(i, 10).applied_index >= index for i in NODES)

        wait_for(has_caught_up, "all nodes to catch up", 120, retry_on=(ClusterError,))

    def count_elections(self) -> int:
        return sum(len(re.findall(r"\bnow leader\b", self.log_path(i).read_text())) for i in NODES)
