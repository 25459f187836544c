"""A mock of systemd, which restarts a node only after the exit codes that the real unit file allows."""

from __future__ import annotations

import re
from collections import defaultdict

from raftstorage.ops.local import ClusterError, LocalCluster

from tests.campaigns.systemd.manual import ROOT, UNIT

FINAL_CODES = {
    0,
    *map(int, re.search(r"(?m)^RestartPreventExitStatus=(.*)", (ROOT / UNIT).read_text())[1].split()),
}
#: systemd would continue, but this number of exits shows a crash loop.
MAX_EXITS = 3


class Supervisor:
    """`exits` has the exit codes of each node."""

    def __init__(self, cluster: LocalCluster) -> None:
        self._cluster = cluster
        self.exits: dict[int, list[int]] = defaultdict(list)

    def start(self, i: int) -> int:
        """Start a stopped node, and return 0 or the exit code with which it stays down."""
        while not self._has_given_up(i):
            try:
                self._cluster.start(i)
                return 0
            except ClusterError as error:
                found = re.search(r"failed with exit code (\d+)", str(error))
                assert found, error
                self.exits[i].append(int(found[1]))
        return self.exits[i][-1]

    def poll(self, i: int) -> int:
        """Restart the node if it has exited. Returns like `start`."""
        if self._cluster.is_running(i):
            return 0
        if not self._has_given_up(i):
            self.exits[i].append(self._cluster.wait_exit(i))
        return self.start(i)

    def _has_given_up(self, i: int) -> bool:
        return len(self.exits[i]) >= MAX_EXITS or not FINAL_CODES.isdisjoint(self.exits[i])
