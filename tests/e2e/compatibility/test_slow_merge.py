"""A client of 0.6.0, which expects a merge lock to last for a vote's whole lease, completes a slow merge."""

import os
import subprocess
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import closing

import pytest
import ZODB
from BTrees.Length import Length
from raftstorage.client import ClientStorage

from tests.support.commands import ForkedCluster
from tests.support.released import software

#: The commit of 0.6.0.
WITH_LONG_MERGE_LEASES = "386ac54f"
MERGE_SECONDS = 5
#: Adds 1 to the counter. Before its commit and in each merge, it prints a line and waits for a line.
OLD_CLIENT = """
import sys, transaction, ZODB
from raftstorage.client import ClientStorage
db = ZODB.DB(storage := ClientStorage(sys.argv[1]))
merge = storage.tryToResolveConflict
storage.tryToResolveConflict = lambda *arguments: (input("merging\\n"), merge(*arguments))[1]
db.open().root()["counter"].change(1)
input("changed\\n")
transaction.commit()
db.close()
"""


@pytest.mark.thorough
def test_a_merge_of_five_seconds_commits_under_contention():
    def add():
        with db.transaction() as connection:
            connection.root()["counter"].change(100)

    release, rivals = software(WITH_LONG_MERGE_LEASES), []
    with (
        ForkedCluster(nodes=1) as cluster,
        closing(ZODB.DB(ClientStorage(cluster.addresses, consistency="linearizable"))) as db,
        ThreadPoolExecutor(1) as pool,
    ):
        with db.transaction() as connection:
            connection.root()["counter"] = Length()
        with subprocess.Popen(
            [release.python, "-c", OLD_CLIENT, cluster.addresses],
            env=os.environ | release.environment,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        ) as process:
            for _ in process.stdout:
                rivals.append(pool.submit(add))
                # A merge that was overtaken need not use up its time. The third rival outlasts the first lease.
                wait(rivals, MERGE_SECONDS if len(rivals) > 3 else None)
                print(file=process.stdin, flush=True)
        assert process.returncode == 0 and len(rivals) > 3
        assert [each.exception() for each in rivals] == [None] * len(rivals)
        with db.transaction() as connection:
            assert connection.root()["counter"]() == 1 + 100 * len(rivals)
