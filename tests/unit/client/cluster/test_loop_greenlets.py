"""The client in processes where gevent or eventlet has replaced threads with greenlets."""

from __future__ import annotations

import subprocess
import sys

import pytest

from tests.unit.conftest import FakeCluster

pytestmark = pytest.mark.integration

#: Several greenlets commit while another one keeps counting.
GEVENT = """
from gevent import monkey
monkey.patch_all()
import sys, gevent, transaction, ZODB
from persistent.mapping import PersistentMapping
from raftstorage.client import ClientStorage

turns = []
def count():
    while True:
        turns.append(gevent.sleep(0.001))

counting = gevent.spawn(count)
for _ in range(2):
    db = ZODB.DB(ClientStorage(sys.argv[1], wait_timeout=20.0))
    with db.transaction() as connection:
        connection.root().update({number: PersistentMapping() for number in range(3)})

    def work(number):
        manager = transaction.TransactionManager()
        connection = db.open(manager)
        for turn in range(5):
            before = len(turns)
            with manager:
                connection.root()[number][turn] = turn
            waited.append(len(turns) > before)
        connection.close()

    waited = []
    gevent.joinall([gevent.spawn(work, number) for number in range(3)], raise_error=True)
    with db.transaction() as connection:
        print([len(connection.root()[number]) for number in range(3)], any(waited))
    counting.kill()  # nothing else can run from here on
    with db.transaction() as connection:
        connection.root()["alone"] = 1
    db.close()
    counting = gevent.spawn(count)
"""
#: Imitates a worker of `gunicorn -k gevent --preload` whose master has closed the database. Two concurrent
#: requests arrive, and the worker has to start a daemon.
PRELOADED = """
import os, sys
from raftstorage.client import open
db = open(sys.argv[1])
closed, tell = os.pipe()
port = os.dup(tell)
os.set_inheritable(port, True)
if pid := os.fork():
    db.close()
    os.write(tell, b".")
    sys.exit(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))
os.read(closed, 1)
import faulthandler, gevent.monkey
faulthandler.dump_traceback_later(60, exit=True)
gevent.monkey.patch_all()
import psutil
from pathlib import Path
from tests.support.embedded import owner
requests = [gevent.spawn(db.run, lambda connection: len(connection.root())) for _ in range(2)]
print([each.get() for each in requests])
server = psutil.Process(owner(Path(sys.argv[1].removeprefix("embedded:"))))
inherited = os.readlink(f"/proc/self/fd/{port}") in map(os.readlink, Path(f"/proc/{server.pid}/fd").iterdir())
print(server.pid != os.getpid(), os.getsid(server.pid) != os.getsid(0), inherited, psutil.Process().children())
db.close()
"""
#: The client's loop resolves a host name in its own thread.
NAMES = """
from gevent import monkey
monkey.patch_all()
from raftstorage.proto.transport import channels
from raftstorage.proto.util import event_loop, threads

def look_up():
    print(event_loop.new_event_loop().run_until_complete(channels._resolve_address("localhost:1", 20.0)))

awake = threads.GeventKeepAlive()
threads.start_thread(look_up, "loop").join()
awake.close()
"""
#: A real thread takes a lock twice while a greenlet waits for it.
TWICE = """
from gevent import monkey
monkey.patch_all()
import gevent
from raftstorage.proto.util import threads

lock, steps, done = threads.shared_lock(), threads.native_queue(), threads.native_queue()

def work():
    while step := steps.get():
        done.put(step())

def in_thread(step):
    steps.put(step)
    return done.get()

awake, thread = threads.GeventKeepAlive(), threads.start_thread(work, "loop")
in_thread(lock.acquire)
is_native = threads.is_native_thread
print(in_thread(is_native), is_native(), lock.acquire(False), lock.acquire(timeout=0.01))
waiting = gevent.spawn(lock.acquire)
gevent.idle()
in_thread(lambda: (lock.release(), lock.acquire()))
gevent.idle()
in_thread(lock.release)
print(waiting.get(timeout=20), lock.locked())
"""
#: Greenlets are interrupted before and after their coroutines have started.
INTERRUPTED = """
from gevent import monkey
monkey.patch_all()
import asyncio, gevent
from raftstorage.client.cluster import loop
from raftstorage.proto.util import threads

loop.SHUTDOWN_TIMEOUT_SECONDS = 1000  # a coroutine that is left running now blocks the test
cancelled, gate = [], threads.native_queue()

async def wait_forever():
    try:
        await asyncio.Event().wait()
    except asyncio.CancelledError:
        cancelled.append(True)
        raise

for has_started in (False, True):
    ref = loop.LoopRef()
    if not has_started:
        loop.shared_loop().call_soon_threadsafe(gate.get)
    caller = gevent.spawn(loop.run_coroutine, wait_forever())
    gevent.idle()
    if has_started:
        loop.run_coroutine(asyncio.sleep(0))
    caller.kill()
    gate.put(None)
    ref.release()
print(cancelled)
"""
#: A greenlet is interrupted while it waits for the loop thread to exit.
INTERRUPTED_RELEASE = """
from gevent import monkey
monkey.patch_all()
import gevent
from raftstorage.client.cluster import loop
from raftstorage.proto.util import threads

ref, gate = loop.LoopRef(), threads.native_queue()
loop.shared_loop().call_soon_threadsafe(gate.get)
caller = gevent.spawn(ref.release)
gevent.idle()
caller.kill()
gate.put(None)
loop.LoopRef().release()
print(gevent.wait(timeout=10))
"""
EVENTLET = """
import sys, warnings
warnings.simplefilter("ignore")
import eventlet
eventlet.monkey_patch()
from raftstorage.client import ClientStorage, ThreadsReplaced
from ZODB.POSException import Unsupported
try:
    ClientStorage(sys.argv[1])
except ThreadsReplaced as error:
    print(isinstance(error, Unsupported), "gthread" in str(error))
"""


def test_gevent_greenlets_do_not_block_each_other_while_waiting_for_the_cluster(mock_cluster: FakeCluster) -> None:
    done = subprocess.run(
        [sys.executable, "-c", GEVENT, mock_cluster.addresses], capture_output=True, text=True, timeout=100
    )
    assert (done.returncode, done.stdout) == (0, 2 * "[5, 5, 5] True\n"), done.stderr


def test_a_greenlet_gets_a_lock_that_a_real_thread_has_taken_twice() -> None:
    done = subprocess.run([sys.executable, "-c", TWICE], capture_output=True, text=True, timeout=100)
    assert (done.returncode, done.stdout) == (0, "True False False False\nTrue True\n"), done.stderr


def test_killing_a_greenlet_cancels_its_coroutine() -> None:
    done = subprocess.run([sys.executable, "-c", INTERRUPTED], capture_output=True, text=True, timeout=100)
    assert (done.returncode, done.stdout, done.stderr) == (0, "[True, True]\n", "")


def test_an_interrupted_release_lets_the_hub_exit() -> None:
    done = subprocess.run([sys.executable, "-c", INTERRUPTED_RELEASE], capture_output=True, text=True, timeout=100)
    assert (done.returncode, done.stdout, done.stderr) == (0, "True\n", "")


def test_host_names_resolve_under_gevent() -> None:
    done = subprocess.run([sys.executable, "-c", NAMES], capture_output=True, text=True, timeout=100)
    assert "127.0.0.1" in done.stdout, done.stderr


def test_an_embedded_database_works_with_gevent(db_address: str) -> None:
    done = subprocess.run([sys.executable, "-c", GEVENT, db_address], capture_output=True, text=True, timeout=100)
    assert done.returncode == 0, done.stderr
    assert done.stdout.count("[5, 5, 5]") == 2


def test_worker_patched_after_fork_starts_an_independent_daemon(db_address: str) -> None:
    done = subprocess.run(
        [sys.executable, "-c", PRELOADED, db_address], capture_output=True, text=True, timeout=100
    )
    assert (done.returncode, done.stdout) == (0, "[0, 0]\nTrue True False []\n"), done.stderr


def test_eventlet_is_refused_immediately(nobody: str) -> None:
    done = subprocess.run([sys.executable, "-c", EVENTLET, nobody], capture_output=True, text=True, timeout=100)
    assert (done.returncode, done.stdout) == (0, "True True\n"), done.stderr
