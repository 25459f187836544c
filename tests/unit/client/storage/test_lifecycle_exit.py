"""A process or a subinterpreter exits cleanly, however and whether it closes its database."""

from __future__ import annotations

import subprocess
import sys

import pytest
import ZODB
from raftstorage.client import ClientStorage

from tests.unit.conftest import FakeCluster

pytestmark = pytest.mark.integration

OPEN = """
import atexit, os, signal, sys, ZODB
from raftstorage.client import ClientStorage

class Shop:
    def __init__(self):
        self.db = ZODB.DB(ClientStorage(sys.argv[1], wait_timeout=20.0))
        with self.db.transaction() as connection:
            connection.root()

shop = Shop()
"""
VARIANTS = {
    "in __del__": "Shop.__del__ = lambda self: (self.db.storage.close(), print('closed', flush=True))",
    "a call in __del__": """
def ask(self):
    try:
        self.db.storage.getSize()
    except Exception as error:
        print("closed" if "threads have stopped" in str(error) else error, flush=True)
Shop.__del__ = ask
""",
    "in atexit": "atexit.register(lambda: (shop.db.close(), print('closed')))",
    "from a signal's handler": """
def end(*_):
    shop.db.close()
    print("closed")
    sys.exit()
signal.signal(signal.SIGTERM, end)
os.kill(os.getpid(), signal.SIGTERM)
shop.db.storage.cluster.invalidations._wake.wait()
""",
    "never": "print('closed')",
    "never, with a thread that outlives the modules": """
import threading
thread = threading.Thread(target=shop.db.lastTransaction)
thread.start()
thread.join()
sys.kept = thread, sys.modules["raftstorage.client.storage.commit.waiting_threads"]
print("closed")
""",
}
#: Imitates Apache's mod_wsgi, which runs the atexit handlers and then destroys the subinterpreter.
INTERPRETER = """
import sys
try:
    import _interpreters as interpreters
except ImportError:
    import _xxsubinterpreters as interpreters
one = interpreters.create(isolated=False) if sys.version_info < (3, 13) else interpreters.create("legacy")
interpreters.run_string(one, f"import sys; sys.argv = {sys.argv}")
interpreters.run_string(one, f"{sys.argv[2]}\\natexit._run_exitfuncs()")
interpreters.destroy(one)  # refuses one that has threads
print("closed")
"""


def test_process_exits_however_it_closes_the_database(mock_cluster: FakeCluster) -> None:
    ZODB.DB(ClientStorage(mock_cluster.addresses)).close()  # otherwise each process would create the root
    running = {
        variant: subprocess.Popen(
            [sys.executable, "-c", OPEN + args, mock_cluster.addresses],
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )
        for variant, args in VARIANTS.items()
    }
    try:
        ends = {variant: (*one.communicate(timeout=100), one.returncode) for variant, one in running.items()}
    finally:
        for one in running.values():
            one.kill()
    assert all((output, status) == ("closed\n", 0) for output, _, status in ends.values()), ends
    assert not [errors for _, errors, _ in ends.values() if "Exception ignored" in errors]


@pytest.mark.skipif(sys.platform != "linux", reason="registers an exit handler with glibc")
def test_a_timer_that_expires_after_finalization_does_not_crash_the_process() -> None:
    script = """
import ctypes
from raftstorage.client.cluster.loop import LoopRef, await_in_loop, shared_loop

async def start_timer():
    shared_loop().call_later(1.0, int)

ref, libc = LoopRef(), ctypes.CDLL(None)
await_in_loop(start_timer())
libc.usleep(100_000)  # lets the loop become idle
libc.__cxa_atexit(libc.usleep, ctypes.c_void_p(1_500_000), None)  # a slow destructor of a native library
"""
    assert subprocess.run([sys.executable, "-c", script], timeout=100).returncode == 0


@pytest.mark.parametrize("close", ["shop.db.close()", ""], ids=["closed", "left open"])
def test_subinterpreter_can_be_destroyed(mock_cluster: FakeCluster, close: str) -> None:
    done = subprocess.run(
        [sys.executable, "-c", INTERPRETER, mock_cluster.addresses, OPEN + close],
        capture_output=True,
        text=True,
        timeout=100,
    )
    assert (done.returncode, done.stdout) == (0, "closed\n"), done.stderr
