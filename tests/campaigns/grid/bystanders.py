"""The small clients beside an operation, as a program of either release: `bystanders ADDRESSES BLOB_DIR KIND...`.

Each kind repeats its call in a thread, and prints a `Call` as JSON. A line of input ends them, and names the
calls to make once afterwards.
"""

from __future__ import annotations

import json
import os
import sys
import threading
import time
from typing import NamedTuple

import ZODB
from raftstorage.client.errors import CommitOutcomeUnknown
from ZODB.blob import Blob

from tests.campaigns.grid.application import connect
from tests.campaigns.grid.content import BYSTANDER_DESCRIPTION, FURTHER_BLOB_BYTES, make_bytes

PERIOD_SECONDS = {"read": 0.25, "write": 0.25, "edit": 1.0}


class Call(NamedTuple):
    kind: str
    begun: float
    seconds: float
    error: str = ""
    is_unknown: bool = False


def use_root(root, kind: str) -> None:
    count = root["bystander"]["count"]
    if kind == "write":
        root["bystander"]["count"] = count + 1
    elif kind == "edit":
        root["counter"].change(1)
    elif kind == "upload":
        root["further"]["blob"] = Blob(make_bytes("further", FURTHER_BLOB_BYTES))


def make_call(db: ZODB.DB, kind: str) -> None:
    begun, error, is_unknown = time.monotonic(), "", False
    try:
        with db.transaction(BYSTANDER_DESCRIPTION) as connection:
            use_root(connection.root(), kind)
    except Exception as failure:
        error, is_unknown = repr(failure)[:200], isinstance(failure, CommitOutcomeUnknown)
    call = Call(kind, begun, time.monotonic() - begun, error, is_unknown)
    os.write(1, json.dumps(call).encode() + b"\n")


def repeat_calls(db: ZODB.DB, kind: str, stopped: threading.Event) -> None:
    while not stopped.is_set():
        due = time.monotonic() + PERIOD_SECONDS[kind]
        make_call(db, kind)
        stopped.wait(due - time.monotonic())


def open_database(addresses: str, blob_dir: str) -> ZODB.DB:
    return ZODB.DB(connect(addresses, blob_dir=blob_dir, consistency="latest"))


def main(addresses: str, blob_dir: str, *kinds: str) -> None:
    # Each kind has its own storage, so that it does not wait for the commit of another kind.
    databases = {kind: open_database(addresses, f"{blob_dir}-{kind}") for kind in kinds}
    stopped = threading.Event()
    threads = [threading.Thread(target=repeat_calls, args=(db, kind, stopped)) for kind, db in databases.items()]
    print("ready", flush=True)
    for thread in threads:
        thread.start()
    last_kinds = sys.stdin.readline().split()
    stopped.set()
    for thread in threads:
        thread.join()
    for kind in last_kinds:
        make_call(databases["write"], kind)
    for db in databases.values():
        db.close()


if __name__ == "__main__":
    main(*sys.argv[1:])
