"""A program can close its database in a signal handler at any point during a commit."""

from __future__ import annotations

import random
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.integration

#: Only every STEP-th line is tested. The random seed decides which ones.
STEP = 29
#: A program that prints the number of lines a commit executes. A trace function simulates the signal handler: it
#: runs in the same thread between two lines of the commit, and the commit never resumes.
PROGRAM = """
import faulthandler, sys
from linecache import getline
import transaction, ZODB
from raftstorage.client import ClientStorage
from raftstorage.node.embedded import reader
from raftstorage.node.transactions import locks

reader.RELEASE_TIMEOUT_SECONDS = locks.RELEASE_TIMEOUT_SECONDS = 0.01
faulthandler.dump_traceback_later(50, exit=True)

class Closed(BaseException): ...

traced = set()

def commit(place, closed_at):
    lines = 0
    def trace(frame, event, _):
        nonlocal lines
        package = frame.f_globals.get("__name__", "").partition(".")[0]
        if package not in ("raftstorage", "threading", "concurrent"):
            return None
        traced.add(package)
        # A handler runs behind a call. There is none where a `with` is left, or a `try` or a `finally` begins.
        above, text = (getline(frame.f_code.co_filename, frame.f_lineno - up).lstrip() for up in (1, 0))
        if event == "line" and not (text.startswith(("with ", "try:")) or above.startswith("finally:")):
            lines += 1
            if lines == closed_at:
                sys.settrace(None)
                db.close()
                raise Closed
        return trace
    db = ZODB.DB(ClientStorage(place))
    manager = transaction.TransactionManager()
    connection = db.open(manager)
    for number in range(2):  # the second one takes the short way
        connection.root()["number"] = number
        manager.commit()
    connection.cacheMinimize()
    connection.root()["number"] = closed_at
    sys.settrace(trace)
    try:
        manager.commit()
    except (Closed, TypeError):  # `transaction` stumbles over what the closed connection has taken from it
        pass
    sys.settrace(None)
    db.close()
    return lines

place, first, step = sys.argv[1], int(sys.argv[2]), int(sys.argv[3])
at = first
while commit(place, at) == at:
    at += step
assert "raftstorage" in traced
print(at)
"""


@pytest.mark.parametrize("kind", ["cluster", "embedded"])
def test_close_during_a_commit_does_not_hang(
    kind: str, request: pytest.FixtureRequest, tmp_path: Path, rng: random.Random
) -> None:
    db_address = (
        request.getfixturevalue("mock_cluster").addresses if kind == "cluster" else f"embedded:{tmp_path / 'db'}"
    )
    done = subprocess.run(
        [sys.executable, "-c", PROGRAM, db_address, str(rng.randint(1, STEP)), str(STEP)],
        capture_output=True,
        text=True,
    )
    assert done.returncode == 0, done.stderr
    assert int(done.stdout) > 100


#: A program that receives a signal while it holds a lock of the metrics, once for each kind of lock.
METRICS_PROGRAM = """
import faulthandler, signal, sys, threading
from prometheus_client import CollectorRegistry
from raftstorage.client import ClientStorage
from raftstorage.client.cluster import cluster, metrics

metrics.CLOSE_TIMEOUT_SECONDS = cluster.PUBLISH_INTERVAL_SECONDS = 0.0
faulthandler.dump_traceback_later(50, exit=True)

def while_publishing():
    own = storage.cluster.metrics
    get_stats = own.connection_stats
    def interrupted():
        own.connection_stats = get_stats
        signal.raise_signal(signal.SIGTERM)
        return get_stats()
    own.connection_stats = interrupted
    own.publish()

def while_counting():
    storage.cluster.metrics.uncounted_finishes.append(0.1)
    with storage.cluster.metrics.commits._value._lock:
        signal.raise_signal(signal.SIGTERM)

def close(*_):
    storage.close()

def call_and_close(*_):
    storage.getSize()
    storage.close()

for work, handler in (while_publishing, close), (while_publishing, call_and_close), (while_counting, close):
    registry = CollectorRegistry()
    storage = ClientStorage(sys.argv[1], name="app", registry=registry)
    signal.signal(signal.SIGTERM, handler)
    work()
    assert storage.cluster.is_closed
    for thread in threading.enumerate():
        if thread.name == "app-metrics":
            thread.join()
    assert registry.get_sample_value("raftstorage_client_cut_off", {"storage": "app"}) == 0
"""


def test_close_during_an_update_of_the_metrics_does_not_hang(mock_cluster) -> None:
    command = [sys.executable, "-c", METRICS_PROGRAM, mock_cluster.addresses]
    done = subprocess.run(command, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
