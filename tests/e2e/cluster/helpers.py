"""A cluster with a stable leader, and helpers that fill a database and wait for log compaction."""

from __future__ import annotations

import os
import secrets
from collections.abc import Callable
from typing import Any

from raftstorage.ops.local import LocalCluster
from ZODB.utils import z64

from tests.support.commands import ForkedCluster
from tests.support.membership import eventually, transfer_leadership
from tests.support.node_process import wait_until_leading
from tests.support.node_timers import EXPIRE_LOG_RETENTION

MIB = 1 << 20
#: An election timeout of at least 2.5 s, which outlasts the stalls of a busy machine.
STABLE_ELECTION_TICKS = 50


class StableCluster(ForkedCluster):
    """Three nodes, of which node 0 is the leader and keeps its leadership if the machine stalls a node.

    Only node 2 has the default election timeout, so that the first election is quick. It cannot win a later
    election, because the other nodes refuse their votes until their own timeouts have expired.
    """

    def command(self, i: int) -> list[str]:
        return [*super().command(i), *([] if i == 2 else [f"--election-ticks={STABLE_ELECTION_TICKS}"])]

    def wait_ready(self, timeout: float = 30.0) -> int:
        super().wait_ready(timeout)
        transfer_leadership(self, 0)
        wait_until_leading(self.address(0))
        return super().wait_ready(timeout)


def fill_database(storage: Any, commit: Callable[..., bytes], mib: int) -> dict[bytes, tuple[bytes, bytes]]:
    """Commit `mib` MiB of incompressible data, and return {oid: (data, tid)}."""
    written: dict[bytes, tuple[bytes, bytes]] = {}
    for _ in range(mib):
        oids = [storage.new_oid() for _ in range(8)]
        data = {oid: secrets.token_bytes(MIB // 8) for oid in oids}
        tid = commit(storage, {oid: (z64, each) for oid, each in data.items()})
        written |= {oid: (each, tid) for oid, each in data.items()}
    return written


def wait_for_log_compaction(
    cluster: LocalCluster, lagging: int, last: int, *, skips_retention: bool = False
) -> None:
    """Wait until the other nodes have compacted the log entries that node `lagging` needs.

    The leader retains those entries for ten seconds, unless `skips_retention` is true.
    """

    def has_compacted(i: int) -> bool:
        if skips_retention:
            os.kill(cluster.pid(i), EXPIRE_LOG_RETENTION)
        return cluster.status(i).first_index > last + 1

    others = [i for i in cluster.members if i != lagging]
    eventually(lambda: sum(map(has_compacted, others)) == len(others), "the log to be compacted", interval=0.2)
