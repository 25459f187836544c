"""A client of 0.12.0 keeps working while the leader pauses its stream to sync a large transaction's spool."""

import os
import shutil
import subprocess
import sys

import pytest

from tests.support.commands import ForkedCluster
from tests.support.released import software

#: The commit of 0.12.0.
WITHOUT_PAUSED_STREAMS = "aaf53f04"
#: A mock of a slow disk. Only a spool has no name. Its sync creates the file GATE, and waits until that is gone.
GATED_SYNC = """
#define _GNU_SOURCE
#include <fcntl.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>
int fdatasync(int descriptor) {
    struct stat status;
    if (!fstat(descriptor, &status) && !status.st_nlink && !close(creat(GATE, 0600)))
        while (!access(GATE, F_OK))
            usleep(1000);
    return syscall(SYS_fdatasync, descriptor);
}
"""
#: The second thread starts during the sync, which lasts longer than the client tolerates a silent node.
OLD_CLIENT = """
import os, sys, time, ZODB
from concurrent.futures import ThreadPoolExecutor, wait
from persistent.mapping import PersistentMapping
from raftstorage.client import ClientStorage

def commit_large():
    with db.transaction() as connection:
        connection.root()["large"] = [PersistentMapping(data=os.urandom(100_000)) for _ in range(75)]

def load_and_commit():
    with db.transaction() as connection:
        connection.cacheMinimize()
        connection.get(oid)["count"] += 1

db = ZODB.DB(ClientStorage(sys.argv[1], cache_size=0))
with db.transaction() as connection:
    small = connection.root()["small"] = PersistentMapping(count=0)
oid = small._p_oid
with ThreadPoolExecutor() as pool:
    threads = [pool.submit(commit_large)]
    while not (os.path.exists(sys.argv[2]) or threads[0].done()):
        time.sleep(0.01)
    threads.append(pool.submit(load_and_commit))
    assert wait(threads, 3).not_done
    os.unlink(sys.argv[2])
    [each.result() for each in threads]
with db.transaction() as connection:
    print(len(connection.root()["large"]), connection.get(oid)["count"])
db.close()
"""


@pytest.mark.skipif(sys.platform != "linux" or not shutil.which("cc"), reason="needs Linux and a C compiler")
def test_a_second_thread_loads_and_commits_beside_a_slow_spool(tmp_path):
    class SlowCluster(ForkedCluster):
        def environment(self, i):
            return {"LD_PRELOAD": str(library)}

    release, library, gate = software(WITHOUT_PAUSED_STREAMS), tmp_path / "gated_sync.so", tmp_path / "gate"
    compiler = ["cc", "-shared", "-fPIC", f'-DGATE="{gate}"', "-xc", "-o", library, "-"]
    subprocess.run(compiler, input=GATED_SYNC, text=True, check=True)
    with SlowCluster(nodes=1) as cluster:
        command = [release.python, "-c", OLD_CLIENT, cluster.addresses, gate]
        done = subprocess.run(command, env=os.environ | release.environment, capture_output=True, text=True)
    # The client would log a warning if it suspected the node, or reconnected.
    assert (done.stderr, done.stdout) == ("", "75 1\n")
