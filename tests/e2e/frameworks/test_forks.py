"""An application that forks while its storage is open, as preloading servers do."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import psutil
from raftstorage.ops.local import LocalCluster

from tests.support.polling import wait_for

APPLICATION = """
import os, sys, ZODB
from raftstorage.client import ClientStorage
db = ZODB.DB(ClientStorage(sys.argv[1], wait_timeout=60.0))
for number in range(4):
    if os.fork() == 0:
        sys.stdin.read()
        os._exit(0)
    with db.transaction() as connection:
        connection.root()["children"] = number + 1
print("ready", flush=True)
sys.stdin.read()
db.close()
"""


def test_children_keep_no_connection_open(tmp_path: Path) -> None:
    """Children inherit the parent's sockets but never use them. The node would otherwise keep a session for
    each.
    """
    with LocalCluster(nodes=1, directory=tmp_path) as cluster:
        command = [sys.executable, "-c", APPLICATION, cluster.addresses]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as application:
            assert application.stdout is not None and application.stdout.readline() == "ready\n"
            port = int(cluster.addresses.rpartition(":")[2])
            parent = psutil.Process(application.pid)

            def streams(process: psutil.Process) -> int:
                return sum(each.raddr[1:] == (port,) for each in process.net_connections("tcp"))

            children = parent.children()
            assert len(children) == 4
            assert streams(parent) in (1, 2)  # a session, and possibly a direct stream
            # A child closes the sockets when it first runs, which may be after the parent has reported.
            wait_for(lambda: not any(map(streams, children)), "the children to close their sockets")
            application.communicate()
