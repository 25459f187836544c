"""The object API of `open()` on three nodes, with failovers and competing workers."""

from __future__ import annotations

import subprocess
import sys
from typing import TYPE_CHECKING

from BTrees.OOBTree import OOBTree
from hypothesis import HealthCheck, Phase, settings
from hypothesis.stateful import precondition, rule, run_state_machine_as_test
from raftstorage.client import open as open_database

from tests.support.forks import ForkedPopen
from tests.unit.client.objects.model import Cells

if TYPE_CHECKING:
    from raftstorage.ops.local import LocalCluster

FAILOVERS = 3


def test_connections_match_the_model_across_failovers(cluster: LocalCluster) -> None:
    killed = []

    class Here(Cells):
        @precondition(lambda self: len(killed) < FAILOVERS and len(killed) <= self.runs)
        @rule()
        def kill_the_leader(self) -> None:
            leader = cluster.leader(timeout=30)
            cluster.kill(leader)
            cluster.start(leader)
            killed.append(leader)

    chosen = settings(
        max_examples=8,
        stateful_step_count=20,
        deadline=None,
        database=None,
        suppress_health_check=list(HealthCheck),
        phases=[Phase.generate],  # do not shrink or replay failures, which would meet different leaders
    )
    with open_database(f"raftstorage://{cluster.addresses}") as db:
        Here.db = db
        run_state_machine_as_test(Here, settings=chosen)
    assert killed


WORKER = """
import sys
from raftstorage.client import open

def take(connection):
    queue = connection.root["queue"]
    return queue.pop(queue.minKey()) if queue else None

with open(sys.argv[1]) as db:
    with db.transaction() as connection:
        len(connection.root["queue"])
    print("ready", flush=True)
    sys.stdin.readline()
    print(sum(1 for _ in iter(lambda: db.run(take), None)))
"""


def test_workers_share_a_queue(cluster: LocalCluster) -> None:
    db_address = f"raftstorage://{cluster.addresses}"
    jobs, count = 300, 3
    with open_database(db_address) as db, db.transaction() as connection:
        connection.root["queue"] = OOBTree({number: f"job {number}" for number in range(jobs)})
    workers = [
        ForkedPopen(
            [sys.executable, "-c", WORKER, db_address], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
        )
        for _ in range(count)
    ]
    for each in workers:
        assert each.stdout is not None
        assert each.stdout.readline() == "ready\n"
    for each in workers:
        assert each.stdin is not None
        each.stdin.write("\n")
        each.stdin.flush()
    done = [each.communicate(timeout=300)[0].strip() for each in workers]
    assert all(each.isdecimal() for each in done), done  # no worker crashed
    assert sum(map(int, done)) == jobs
    assert min(map(int, done)) >= jobs / count / 3, done
