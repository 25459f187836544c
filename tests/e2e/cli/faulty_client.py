"""Runs `raftstorage drill` with a fault planted in the ClientStorage of its writers and readers.

Usage: `python -m tests.e2e.cli.faulty_client FAULT drill ARG...`
"""

from __future__ import annotations

import itertools
import runpy
import sys

from raftstorage.client import ClientDisconnected, ClientStorage
from raftstorage.client.cluster.snapshots.latest_tid import LatestTidQuery
from raftstorage.ops import child
from raftstorage.ops.cli import app
from raftstorage.ops.drills import workload
from raftstorage.proto.tids import next_tid

from tests.support.commands import FORKING_SUBPROCESS


def replace_second_commit(replacement) -> None:
    finish, numbers = ClientStorage.tpc_finish, itertools.count(1)
    ClientStorage.tpc_finish = lambda *args: replacement(finish, *args) if next(numbers) == 2 else finish(*args)


def acknowledge_without_commit(finish, storage, transaction, callback):
    storage.tpc_abort(transaction)
    return next_tid(storage.lastTransaction())


def commit_and_report_failure(finish, *args):
    finish(*args)
    raise ClientDisconnected("planted")


def crash(*args):
    raise RuntimeError("planted")


def freeze_snapshot() -> None:
    """Keep reading the first snapshot. It is consistent and never goes back, so it is only stale."""
    load, first = ClientStorage.loadBefore, {}
    ClientStorage.loadBefore = lambda storage, oid, tid: load(storage, oid, first.setdefault("tid", tid))


def plant(fault: str, consistency: str) -> None:
    commits = {"lost": acknowledge_without_commit, "doubled": commit_and_report_failure, "crash": crash}
    if fault in commits:
        replace_second_commit(commits[fault])
    elif fault == f"stale {consistency}":
        freeze_snapshot()
    elif (fault, consistency) == ("needless fallback", "latest"):
        freeze_snapshot()
        LatestTidQuery.fetch = lambda *args: b""


if __name__ == "__main__":
    name = sys.argv.pop(1)
    if sys.argv[1] == "drill":
        child.subprocess = FORKING_SUBPROCESS
        workload.spawn_module = lambda *args, **options: child.spawn_module(__spec__.name, name, *args, **options)
        app()
    else:
        plant(name, sys.argv[-2])
        runpy.run_module(sys.argv.pop(1), run_name="__main__")
