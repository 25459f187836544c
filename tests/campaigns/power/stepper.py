"""Runs a `raftstorage` command, logs its steps, and freezes it at one of them, so that a cut lands right there.

A *step* is a sync or a change of a file by Python code. It is also a step when a restore sends a blob, when an
offloader lets the nodes drop blobs, and when an in-place restore calls the cluster. A step is named after the
operation and the functions that called it, so the names do not depend on the data.

Usage: `STEP OCCURRENCE DELAY_SECONDS ARGUMENT...`
"""

import os
import signal
import sys
import threading
import traceback
from collections import Counter

from raftstorage.client.cluster import Cluster
from raftstorage.client.cluster.commit_protocol import CommitProtocol
from raftstorage.ops.backups.reads import BlobPrefetcher
from raftstorage.ops.cli import app
from raftstorage.ops.offloading.cluster import OffloadClient

STEP_PREFIX, FINISHED = "step: ", "the command has finished"
_AUDIT_EVENTS = {"os.rename", "os.link", "os.remove", "os.mkdir", "os.rmdir", "os.truncate"}
_NAMED_CALLERS = 3
#: The further steps of commands that change a cluster, and so may write no files.
_CLUSTER_CALLS = [(BlobPrefetcher, "take"), (OffloadClient, "mark")]
_IN_PLACE_CALLS = [(Cluster, "read"), (Cluster, "call_leader"), (CommitProtocol, "commit")]


def _freeze():
    signal.pthread_kill(threading.get_ident(), signal.SIGSTOP)  # stops all threads, and this thread first


def _name_step(operation):
    """Return the name of the current step, or "" if the product is not the caller, as during an import."""
    callers = []
    for frame, _ in traceback.walk_stack(sys._getframe()):
        module = frame.f_globals.get("__name__", "")
        if module.startswith("importlib") or len(callers) == _NAMED_CALLERS:
            break
        if module.startswith("raftstorage."):
            callers.append(frame.f_code.co_name)
    return f"{operation} in {' < '.join(callers)}" if callers else ""


def watch_steps(target, occurrence, delay, methods):
    """Log each step. Freeze the process `delay` seconds after it reaches the given occurrence of `target`.

    `methods` has the class and the name of each method whose calls are steps too.
    """
    counts, lock = Counter(), threading.Lock()

    def begin_step(operation):
        if not (name := _name_step(operation)):
            return
        with lock:
            os.write(2, f"{STEP_PREFIX}{name}\n".encode())
            counts[name] += 1
            if (name, counts[name]) != (target, occurrence):
                return
        if delay:
            timer = threading.Timer(delay, _freeze)
            timer.daemon = True
            timer.start()
        else:
            _freeze()

    def audit(event, arguments):
        if event in _AUDIT_EVENTS or (event == "open" and arguments[2] & (os.O_WRONLY | os.O_RDWR)):
            begin_step(event.removeprefix("os."))

    def watch_calls(owner, name):
        real = getattr(owner, name)

        def call(*arguments, **options):
            begin_step(name)
            return real(*arguments, **options)

        setattr(owner, name, call)

    sys.addaudithook(audit)
    for name in ("fsync", "fdatasync", "sync"):  # these have no audit events
        watch_calls(os, name)
    for owner, name in methods:
        watch_calls(owner, name)


if __name__ == "__main__":
    calls = _IN_PLACE_CALLS if "--in-place" in sys.argv else _CLUSTER_CALLS
    watch_steps(sys.argv[1], int(sys.argv[2]), float(sys.argv[3]), calls)
    try:
        app(sys.argv[4:], prog_name="raftstorage")
    finally:
        print(FINISHED, file=sys.stderr)
