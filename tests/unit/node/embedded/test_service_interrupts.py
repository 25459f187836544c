"""Asynchronous exceptions during a commit, such as Ctrl-C, a request timeout or a killed greenlet.

The node runs in the committing thread at that time. The database must stay usable, and the commit must be atomic.
"""

from __future__ import annotations

import random
import subprocess
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from pathlib import Path
from types import FrameType
from typing import Any

import pytest
from persistent.mapping import PersistentMapping
from raftstorage.client import open as open_database
from raftstorage.node.transactions.locks import LockTable
from raftstorage.node.transactions.pending import LockRequest

from tests.unit.node.embedded.other_process import sharing

pytestmark = pytest.mark.integration

COMMITS = 60
#: Another thread raises an exception in the committing thread at a random moment of each commit. The interpreter
#: delivers it after a call, like an exception from a signal handler. Prints the number of commits that took effect
#: anyway, and the total.
PROGRAM = """
import ctypes, faulthandler, itertools, random, sys, threading, time
import transaction, ZODB
from raftstorage.client import ClientStorage

class Hit(BaseException): ...

faulthandler.dump_traceback_later(50, exit=True)
sys.setswitchinterval(1e-5)  # else a quick commit is over before the other thread has its turn
place, seed, commits = sys.argv[1], sys.argv[2], int(sys.argv[3])
rng, me, begins = random.Random(seed), threading.get_ident(), threading.Semaphore(0)
db = ZODB.DB(ClientStorage(place))
manager = transaction.TransactionManager()
root = db.open(manager).root()
root["left"] = root["right"] = root["other"] = took = 0
manager.commit()

def hit():
    while True:
        begins.acquire()
        time.sleep(rng.random() * took)
        ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(me), ctypes.py_object(Hit))

threading.Thread(target=hit, daemon=True).start()
there = 0
for number in itertools.count(1):
    root["left"], root["right"] = number, -number
    try:
        begun = time.perf_counter()
        begins.release()
        manager.commit()
        took = time.perf_counter() - begun
        while time.perf_counter() < begun + 5:  # a weak reference's callback may swallow it
            time.sleep(0)
    except Hit:
        manager.abort()
    for attempt in manager.attempts(10):  # what was hit may have been committed, which is news to the next one
        with attempt:
            assert root["left"] == -root["right"] and root["left"] in (number, root["other"]), (number, dict(root))
            there += root["left"] == number
            root["other"] = root["left"]
    if number >= commits and 0 < there < number:  # on a busy machine most hits come late
        break
db.close()
print(there, number)
"""


def test_the_database_stays_usable(tmp_path: Path, rng: random.Random) -> None:
    done = subprocess.run(
        [sys.executable, "-c", PROGRAM, f"embedded:{tmp_path / 'db'}", str(rng.random()), str(COMMITS)],
        capture_output=True,
        text=True,
    )
    assert done.returncode == 0, done.stderr
    there, hit = map(int, done.stdout.split())
    assert 0 < there < hit >= COMMITS


#: Like PROGRAM, but a profile function raises at each call of a commit in turn. Prints the number of calls.
AT_EACH_CALL = """
import itertools, logging, sys
import transaction, ZODB
from raftstorage.client import ClientStorage

class Hit(BaseException): ...

def hit(frame, event, called):
    global left
    if event == "c_return" and called.__name__ == "__enter__":
        return  # Python 3.14 reports this call, but no code can handle an exception before the block begins
    if event in ("call", "c_return") and frame.f_globals.get("__name__", "").startswith("raftstorage."):
        left -= 1
        if not left:
            raise Hit

logging.disable()
db = ZODB.DB(ClientStorage(sys.argv[1], wait_timeout=10))  # less than a lease
db.storage.delivery_timeout = 10
manager = transaction.TransactionManager()
root = db.open(manager).root()
root["left"] = root["right"] = root["other"] = 0
for number in itertools.count(1):
    for again in range(3):  # the last ones take the short way
        root["again"] = again
        manager.commit()
    root["left"], root["right"], left = number, -number, number
    try:
        sys.setprofile(hit)
        manager.commit()
        sys.setprofile(None)
        break
    except Hit:
        manager.abort()
    for attempt in manager.attempts(10):
        with attempt:
            assert root["left"] == -root["right"] and root["left"] in (number, root["other"]), (number, dict(root))
            root["other"] = root["left"]
db.close()
print(number)
"""


def interrupt_after_acquire(work: Callable[[], object], name: str) -> None:
    """Simulate Ctrl-C right after the function `name` has acquired a lock."""

    def hit(frame: FrameType, event: str, called: Any) -> None:
        if event == "c_return" and frame.f_code.co_name == name and called.__name__ in ("acquire", "extend"):
            raise KeyboardInterrupt

    sys.setprofile(hit)
    try:
        with pytest.raises(KeyboardInterrupt):
            work()
    finally:
        sys.setprofile(None)


def test_an_interrupted_release_does_not_block_the_next_vote() -> None:
    """The node restarts, but a vote may arrive before that."""
    reservations, claim = LockTable(), LockRequest(None, b"id", b"", [b"oid"], [])
    assert reservations.try_acquire(claim) is None
    interrupt_after_acquire(lambda: reservations.release(claim), "release")
    assert not reservations._mutex.locked()


def test_an_interrupted_load_leaves_its_connection_usable(db_address: str) -> None:
    with open_database(db_address) as db:
        with db.transaction() as connection:
            connection.root["mapping"] = PersistentMapping(a=1)
        with db.transaction() as connection, ThreadPoolExecutor(1) as pool:
            mapping = connection.root["mapping"]
            mapping._p_deactivate()
            interrupt_after_acquire(mapping._p_activate, "_load_state")
            assert pool.submit(dict, mapping).result() == {"a": 1}


@pytest.mark.parametrize("shared", [False, True], ids=["single process", "shared"])
def test_a_commit_interrupted_at_any_call_blocks_nothing(db_address: str, shared: bool) -> None:
    with sharing(db_address, "import sys; sys.modules['uwsgi'] = sys") if shared else nullcontext() as other:
        assert other is None or other.ask("here") == "False"
        done = subprocess.run([sys.executable, "-c", AT_EACH_CALL, db_address], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    assert int(done.stdout) > 100


#: Like AT_EACH_CALL, for the calls that a finish makes in the node. Each sync is too slow for the fast path.
AFTER_SLOW_SYNCS = """
import itertools, logging, os, sys, time
import transaction, ZODB
from raftstorage.client import ClientStorage
from raftstorage.client.cluster.embedded import node

class Hit(BaseException): ...

class OtherResource:
    'A second participant. Its abort gives the client time to lose the stream before the next request.'
    sortKey = lambda _: ""
    tpc_abort = lambda *_: time.sleep(0.01)
    abort = tpc_begin = commit = tpc_vote = tpc_finish = lambda *_: None

def hit(frame, event, _):
    global left, is_finishing
    is_finishing = is_finishing or frame.f_code.co_name == "tpc_finish"
    if is_finishing and event == "call" and frame.f_globals.get("__name__", "").startswith("raftstorage.node."):
        left -= 1
        if not left:
            raise Hit

logging.disable()
node.RESTART_DELAY_SECONDS = 0.05
sync = os.fdatasync
os.fdatasync = lambda descriptor: (time.sleep(0.025), sync(descriptor))
db = ZODB.DB(ClientStorage(sys.argv[1], wait_timeout=10))
manager = transaction.TransactionManager()
root = db.open(manager).root()
for number in itertools.count(1):
    for attempt in manager.attempts(10):
        with attempt:
            root["value"] = -number
    root["value"], left, is_finishing = number, number, False
    manager.get().join(OtherResource())
    try:
        sys.setprofile(hit)
        manager.commit()
        sys.setprofile(None)
        break
    except Hit:
        manager.abort()
db.close()
print(number)
"""


def test_a_commit_interrupted_after_a_slow_sync_blocks_nothing(db_address: str) -> None:
    done = subprocess.run([sys.executable, "-c", AFTER_SLOW_SYNCS, db_address], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    assert int(done.stdout) > 10
