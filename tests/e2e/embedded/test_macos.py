"""Approximates macOS on Linux by removing the Linux-only parts of Python."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

#: Runs before any other import. It removes Linux-only functions and /proc, lowers the open file limit, and counts
#: F_FULLFSYNC calls.
SIMULATE_MACOS = """
import fcntl, os, resource, select, signal, socket, sys, time, types
ONLY_LINUX = {
    os: "copy_file_range eventfd fdatasync getrandom getxattr listxattr memfd_create pidfd_open pipe2 "
        "posix_fadvise posix_fallocate removexattr sched_getaffinity sched_setaffinity sched_setscheduler "
        "setresuid setxattr splice O_DIRECT O_NOATIME O_PATH O_TMPFILE POSIX_FADV_DONTNEED",
    select: "epoll",
    signal: "sigtimedwait sigwaitinfo SIGPWR SIGRTMIN",
    socket: "SOCK_CLOEXEC SOCK_NONBLOCK TCP_USER_TIMEOUT",
    time: "CLOCK_BOOTTIME clock_settime",
}
for module, names in ONLY_LINUX.items():
    for name in names.split():
        vars(module).pop(name, None)
sys.platform = "darwin"
resource.setrlimit(resource.RLIMIT_NOFILE, (256, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))
sys.modules["_scproxy"] = types.SimpleNamespace(_get_proxy_settings=None, _get_proxies=None)  # urllib's there

def without_proc(event, arguments):
    if event == "open" and str(arguments[0]).startswith(("/proc", "/sys")):
        raise FileNotFoundError(2, "No such file or directory", arguments[0])

sys.addaudithook(without_proc)
full_syncs, real = [], fcntl.fcntl
fcntl.F_FULLFSYNC = 51

def control(descriptor, command, argument=0):
    if command != fcntl.F_FULLFSYNC:
        return real(descriptor, command, argument)
    full_syncs.append(descriptor)
    os.fsync(descriptor)
    return 0

fcntl.fcntl = control
"""

WITH_BLOBS = """
import raftstorage.client
with raftstorage.client.open("embedded:data/one") as db, db.transaction() as connection:
    connection.root["car"] = "Beetle 1303"
import ZODB
from raftstorage.client import ClientStorage
from ZODB.blob import Blob
db = ZODB.DB(ClientStorage("embedded:data/one", blob_dir="blobs"))
before = len(full_syncs)
with db.transaction() as connection:
    connection.root()["picture"] = Blob(b"a picture" * 100_000)
assert len(full_syncs) >= before + 2, full_syncs  # the blob here, and the log
db.close()
db = ZODB.DB(ClientStorage("embedded:data/one", blob_dir="other", cache_path="cache"))
with db.transaction() as connection, connection.root()["picture"].open() as file:
    print(connection.root()["car"], len(file.read()))
db.close()
"""


def test_both_apis_with_blobs_on_an_embedded_database(tmp_path: Path) -> None:
    (tmp_path / "example.py").write_text(SIMULATE_MACOS + WITH_BLOBS)
    done = subprocess.run(
        [sys.executable, "-W", "ignore", "example.py"], capture_output=True, text=True, timeout=120, cwd=tmp_path
    )
    assert (done.returncode, done.stdout) == (0, "Beetle 1303 900000\n"), done.stderr
