"""An embedded database makes progress when its own thread and committing threads both exhaust time slices."""

import subprocess
import sys

import pytest

# The program runs in a process of its own, because a thread that spins under the loop's lock cannot be stopped.
PROGRAM = """
import sys
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context
import ZODB
from persistent.mapping import PersistentMapping
from raftstorage.client import ClientStorage
from raftstorage.node.engine import time_budget
from raftstorage.proto.util.event_loop import InlineEventLoop

# Force the rare order: every lane reopens in the loop's own thread, as if that thread had closed the lane.
def call_soon(loop, callback, *args, context=None, original=InlineEventLoop.call_soon):
    is_lane = isinstance(getattr(callback, "__self__", None), time_budget.Lane)
    return original(loop, callback, *args, context=copy_context() if is_lane else context)

InlineEventLoop.call_soon = call_soon
time_budget.SLICE_SECONDS = time_budget.APPLY_SHARE_SECONDS = 0.0
time_budget.Lane.__init__.__defaults__ = (0.0,)  # the share of the other lanes
db = ZODB.DB(ClientStorage(sys.argv[1], cache_size=0))
size = int(sys.argv[2])
with db.transaction() as connection:
    connection.root.groups = [[PersistentMapping(count=0) for _ in range(size)] for _ in range(3)]

def write(number):
    commits = 0
    while commits * size < 1000 and not (commits and packs.done()):
        with db.transaction() as connection:
            for counter in connection.root.groups[number]:
                counter["count"] += 1
        commits += 1
    return commits

with ThreadPoolExecutor(4) as threads:
    packs = threads.submit(lambda: [db.pack() for _ in range(5)])
    commits = list(threads.map(write, range(3)))
    packs.result()
db.cacheMinimize()
with db.transaction() as connection:
    for group, expected in zip(connection.root.groups, commits):
        assert [counter["count"] for counter in group] == [expected] * size
db.close()
"""


@pytest.mark.integration
@pytest.mark.parametrize("objects_per_commit", [1, 40])
def test_commits_and_packs_finish_although_every_slice_closes_its_lane(db_address, objects_per_commit):
    subprocess.run([sys.executable, "-c", PROGRAM, db_address, str(objects_per_commit)], check=True, timeout=60)
