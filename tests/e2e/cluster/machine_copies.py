"""Mocks of a hypervisor's snapshots, clones and reverts, for node processes with TLS."""

from __future__ import annotations

import shutil
from contextlib import ExitStack, closing

import ZODB
from raftstorage.client import ClientStorage
from raftstorage.ops.local import free_ports

from tests.support.commands import ForkedProcess, run_command
from tests.support.polling import wait_for
from tests.support.volumes import copy_volume
from tests.unit.node.databases import read, write

SECONDS = 60


class Machines(ExitStack):
    """A cluster with one application, which remembers its acknowledged commits."""

    def __init__(self, cluster):
        super().__init__()
        self.cluster = cluster
        self.acknowledged = {}
        self.db = self.open(cluster.addresses)
        self.commit()
        self.wait_until_healthy()
        self.leader = cluster.leader(timeout=SECONDS)
        self.followers = [i for i in cluster.members if i != self.leader]

    def open(self, addresses):
        storage = ClientStorage(addresses, tls=str(self.cluster.certificates.node), consistency="linearizable")
        return self.enter_context(closing(ZODB.DB(storage)))

    def commit(self):
        for _ in range(3):
            change = {f"commit {len(self.acknowledged)}": True}
            write(self.db, **change)
            self.acknowledged |= change

    def check_commits(self):
        self.commit()
        self.db.cacheMinimize()
        assert read(self.db) == self.acknowledged

    def wait_until_healthy(self, addresses=""):
        options = "--cluster", addresses or self.cluster.addresses, "--tls", str(self.cluster.certificates.node)
        wait_for(
            lambda: not run_command("status", "--strict", *options, timeout=SECONDS).returncode, "health", SECONDS
        )

    def snapshot(self, i):
        """Copy node `i` while it is frozen or stopped, and return the copy's directory."""
        cluster, is_running = self.cluster, self.cluster.is_running(i)
        if is_running:
            cluster.pause(i)
        copy = copy_volume(cluster.node_directory(i), cluster.directory / f"snapshot-{i}")
        if is_running:
            cluster.resume(i)
        return copy

    def revert(self, i, snapshot):
        """Kill node `i`, and put its snapshot back."""
        self.cluster.kill(i)
        shutil.rmtree(self.cluster.node_directory(i))
        copy_volume(snapshot, self.cluster.node_directory(i))

    def start_copy(self, i, directory, *options, has_own_address=True):
        """Start `directory` with the options of node `i`, on another port. The process gets an `address`."""
        address, metrics = (f"127.0.0.1:{port}" for port in free_ports(2))
        arguments = [*self.cluster.command(i)[3:], *options, *["--advertise", address] * has_own_address]
        if "--rejoin" in options:
            arguments = [each for each in arguments if each != "--no-rejoin"]
        for option, value in {"--dir": directory, "--listen": address, "--metrics": metrics}.items():
            arguments[arguments.index(option) + 1] = str(value)
        process = ForkedProcess("raftstorage.node", arguments, directory.with_suffix(".copy.log"))
        process.address = address
        self.callback(process.stdout.close)
        self.callback(lambda: process.poll() is None and (process.kill(), process.wait()))
        return process

    def read_logs(self):
        return "".join(self.cluster.log_path(i).read_text() for i in self.cluster.members)


def expect_refusal(process, text):
    last_line = process.communicate(SECONDS)[1].splitlines()[-1]
    assert (process.returncode, text in last_line) == (5, True), last_line
