"""The small calls beside an operation, which other processes or the threads of the operation's client make."""

from __future__ import annotations

import json
import os
import threading
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import NamedTuple

import ZODB
from raftstorage.client.errors import CommitOutcomeUnknown
from ZODB.blob import Blob

from tests.campaigns.grid.content import BYSTANDER_DESCRIPTION, FURTHER_BLOB_BYTES, make_bytes

PERIOD_SECONDS = {"read": 0.25, "write": 0.25, "edit": 1.0}
#: If this variable names a file, threads of the operation's client make THREAD_CALLS, and record them there.
THREADS_VARIABLE = "GRID_THREAD_CALLS"
THREAD_CALLS = "read", "write", "edit", "edit"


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


def make_call(db: ZODB.DB, kind: str, output: int) -> None:
    """Make a call, and write it to the file descriptor `output` as a line of JSON."""
    begun, error, is_unknown = time.monotonic(), "", False
    try:
        with db.transaction(BYSTANDER_DESCRIPTION) as connection:
            use_root(connection.root(), kind)
    except Exception as failure:
        error, is_unknown = repr(failure)[:200], isinstance(failure, CommitOutcomeUnknown)
    call = Call(kind, begun, time.monotonic() - begun, error, is_unknown)
    os.write(output, json.dumps(call).encode() + b"\n")


def _repeat_calls(db: ZODB.DB, kind: str, output: int, stopped: threading.Event) -> None:
    while not stopped.is_set():
        due = time.monotonic() + PERIOD_SECONDS[kind]
        make_call(db, kind, output)
        stopped.wait(due - time.monotonic())


@contextmanager
def repeating_calls(callers: Iterable[tuple[ZODB.DB, str]], output: int) -> Iterator[None]:
    """Repeat each kind of call in a thread, until the block ends."""
    stopped = threading.Event()
    threads = [threading.Thread(target=_repeat_calls, args=(db, kind, output, stopped)) for db, kind in callers]
    for thread in threads:
        thread.start()
    try:
        yield
    finally:
        stopped.set()
        for thread in threads:
            thread.join()
