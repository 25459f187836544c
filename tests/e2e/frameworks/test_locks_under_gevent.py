"""This package's native threads take no gevent locks, because releasing one there may not wake its waiters."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest
from cryptography.hazmat.primitives import serialization
from raftstorage.ops.local import LocalCluster

from tests.support.certificates import Authority

#: Prints each place where one of this package's native threads takes a gevent lock, or imports a module.
WATCH = """
from gevent import monkey
monkey.patch_all()
import os, sys, traceback, gevent.thread, ZODB, ZODB.blob
from pathlib import Path
from raftstorage.proto.util import threads

WATCHED = ("raftstorage.", "concurrent.futures.", "importlib._bootstrap")

def find_caller(frame):
    while frame.f_back and frame.f_globals["__name__"] == "threading":
        frame = frame.f_back
    return frame.f_globals["__name__"]

def acquire(lock, *args, acquire=gevent.thread.LockType.acquire, **more):
    if threads.is_native_thread() and find_caller(sys._getframe(1)).startswith(WATCHED):
        print(traceback.extract_stack())
    return acquire(lock, *args, **more)

gevent.thread.LockType.acquire = acquire
"""
STORAGE = """
from persistent.mapping import PersistentMapping
from raftstorage.client import ClientStorage

first = ZODB.DB(ClientStorage(sys.argv[1], blob_dir=sys.argv[2] + "a"))
with first.transaction() as connection:
    connection.root.many = [PersistentMapping(data=os.urandom(100_000)) for _ in range(100)]
    connection.root.blob = ZODB.blob.Blob(os.urandom(3 << 20))
second = ZODB.DB(ClientStorage(sys.argv[1], blob_dir=sys.argv[2] + "b"))
with second.transaction() as connection, connection.root.blob.open() as file:
    print(sum(map(len, connection.root.many)), len(file.read()) >> 20)
first.pack()
first.close()
second.close()
"""
#: Concurrent calls must share one loop thread, because all loops take asyncio's process-wide lock.
CATALOG = """
import asyncio
from raftstorage.client.cluster.catalog import Catalog, _CatalogCall

loops, call = set(), _CatalogCall._try_nodes
async def record_loop(*args, **more):
    loops.add(asyncio.get_running_loop())
    return await call(*args, **more)

_CatalogCall._try_nodes = record_loop
catalog = Catalog(sys.argv[1])
gevent.joinall([gevent.spawn(catalog.create, name) for name in "abc"], raise_error=True)
print(len(catalog.list().databases), len(loops))
"""
#: Reading these credentials imports `cryptography` or a codec. The address refuses connections.
CREDENTIALS = """
import socket
from raftstorage.client.cluster.catalog import Catalog
from raftstorage.client.errors import ClientDisconnected
from raftstorage.proto.transport import tls

where, access = Path(sys.argv[1]), None
os.environ.update({tls.TLS_VARIABLE: str(where), tls.TOKEN_VARIABLE: str(where / "token")})
if "encrypted key" in sys.argv:
    access = tls.Access(tls.TlsFiles(where / "tls.crt", where / "secret.key", where / "ca.crt", "", lambda: "pw"))
refusing = socket.socket()
refusing.bind(("127.0.0.1", 0))
try:
    Catalog("%s:%d" % refusing.getsockname(), access, timeout=0).list()
except ClientDisconnected as error:
    print("refused" in str(error))
"""
#: gevent reports a deadlock if a thread waits for one of its events while that thread's hub is idle.
JOIN = """
results, delays = [], threads.native_queue()

def work():
    threads.get_unpatched("time", "sleep")(delays.get())  # outlasts the start of the second join
    results.append("finished")

def join():
    worker = threads.start_thread(work, "worker")
    worker.join(0.01)
    early = results[:]
    delays.put(0.1)
    worker.join()
    worker.join()
    print(early, results)

join() if "greenlet" in sys.argv else threads.start_thread(join, "caller").join(60)
"""
USES = {"cluster": (STORAGE, "100 3\n"), "directory": (STORAGE, "100 3\n"), "catalog": (CATALOG, "4 1\n")}


@pytest.mark.parametrize("use", USES)
def test_no_native_thread_takes_a_gevent_lock(
    start_cluster: Callable[..., LocalCluster], disk_directory: Path, use: str
) -> None:
    db_address = f"embedded:{disk_directory}/data"
    if use != "directory":  # a host name is resolved in a further thread
        db_address = start_cluster(nodes=1).addresses.replace("127.0.0.1", "localhost")
    script, expected = USES[use]
    command = [sys.executable, "-c", WATCH + script, db_address, str(disk_directory / "blobs")]
    done = subprocess.run(command, capture_output=True, text=True, timeout=100)
    assert (done.returncode, done.stdout) == (0, expected), done.stderr


def test_the_watch_reports_a_lock_that_one_of_our_modules_takes() -> None:
    script = "import threading; threads.start_thread(threading.Lock().acquire, 'worker').join(60)"
    done = subprocess.run([sys.executable, "-c", WATCH + script], capture_output=True, text=True, timeout=100)
    assert "threads.py" in done.stdout, done.stderr


@pytest.mark.parametrize("credentials", ["encrypted key", "token in UTF-16"])
def test_a_catalog_reads_its_credentials_in_the_calling_thread(tmp_path: Path, credentials: str) -> None:
    where = Authority().issue(tmp_path / "tls", "operator")
    key = serialization.load_pem_private_key((where / "tls.key").read_bytes(), None)
    form = serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8
    (where / "secret.key").write_bytes(key.private_bytes(*form, serialization.BestAvailableEncryption(b"pw")))
    (where / "token").write_text("token", encoding="utf-16")
    command = [sys.executable, "-c", WATCH + CREDENTIALS, str(where), credentials]
    done = subprocess.run(command, capture_output=True, text=True, timeout=100)
    assert (done.returncode, done.stdout) == (0, "True\n"), done.stderr


@pytest.mark.parametrize("caller", ["greenlet", "native thread"])
def test_a_running_native_thread_can_be_joined(caller: str) -> None:
    command = [sys.executable, "-c", WATCH + JOIN, caller]
    done = subprocess.run(command, capture_output=True, text=True, timeout=100)
    assert (done.returncode, done.stdout) == (0, "[] ['finished']\n"), done.stderr
