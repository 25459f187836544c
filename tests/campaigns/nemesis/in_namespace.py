"""Runs a node in a named network namespace: `python -m tests.campaigns.nemesis.in_namespace NAME ARGUMENT...`.

Unlike `ip netns exec`, this module needs no new interpreter, so the fork server can run it.
"""

import ctypes
import os
import runpy
import sys
from pathlib import Path

CLONE_NEWNET = 0x40000000

if __name__ == "__main__":
    with Path("/run/netns", sys.argv.pop(1)).open() as namespace:
        if ctypes.CDLL(None, use_errno=True).setns(namespace.fileno(), CLONE_NEWNET):
            raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    runpy.run_module("raftstorage.node", run_name="__main__", alter_sys=True)
