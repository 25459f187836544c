"""The object API of `open()` on three nodes, with failovers and competing workers."""

from __future__ import annotations

import subprocess
import sys
from itertools import chain
from typing import TYPE_CHECKING

from BTrees.OOBTree import OOBTree
from hypothesis import HealthCheck, Phase, settings
from hypothesis.stateful import precondition, rule, run_state_machine_as_test
from persistent.mapping import PersistentMapping
from raftstorage.client import open as open_database

from tests.support.forks import ForkedPopen
from tests.unit.client.objects.model import Cells

if TYPE_CHECKING:
    from raftstorage.ops.local import LocalCluster

FAILOVERS = 3
JOBS = 300
WORKERS = 3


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
    return queue.pop(next(iter(queue))) if queue else None

with open(sys.argv[1]) as db:
    with db.transaction() as connection:
        len(connection.root["queue"])
    print("ready", flush=True)
    sys.stdin.readline()
    print(*iter(lambda: db.run(take), None))
"""


def drain_queue(cluster: LocalCluster, queue_class: type) -> list[list[int]]:
    """Run the workers concurrently until the queue is empty, and return the jobs that each worker took."""
    db_address = f"raftstorage://{cluster.addresses}"
    with open_database(db_address) as db, db.transaction() as connection:
        connection.root["queue"] = queue_class({job: job for job in range(JOBS)})
    workers = [
        ForkedPopen(
            [sys.executable, "-c", WORKER, db_address], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
        )
        for _ in range(WORKERS)
    ]
    for each in workers:
        assert each.stdout is not None
        assert each.stdout.readline() == "ready\n"
    for each in workers:
        assert each.stdin is not None
        each.stdin.write("\n")
        each.stdin.flush()
    outputs = [each.communicate(timeout=300)[0] for each in workers]
    assert [each.returncode for each in workers] == [0] * WORKERS
    return [list(map(int, output.split())) for output in outputs]


def test_workers_take_turns_at_a_queue_in_one_object(cluster: LocalCluster) -> None:
    shares = drain_queue(cluster, PersistentMapping)
    assert sorted(chain.from_iterable(shares)) == list(range(JOBS))
    sizes = [len(share) for share in shares]
    assert min(sizes) >= JOBS / WORKERS / 3, sizes


def test_workers_take_each_job_of_a_btree_once(cluster: LocalCluster) -> None:
    # The shares can be unequal: while a loser waits to retry, the winner reaches a bucket that is not reserved.
    shares = drain_queue(cluster, OOBTree)
    assert sorted(chain.from_iterable(shares)) == list(range(JOBS))
