"""A drill's writer process: commits one unique id per transaction, and reports each acknowledged commit.

Usage:
`python -m raftstorage.ops.drills.writer ADDRESSES NUMBER WAIT_TIMEOUT [PAUSE_SECONDS [FINAL_PAUSE_SECONDS]]`

The writer exits when its standard input is closed. It prints one JSON event per line:

- `ready`: the writer has connected.
- `ack`: the commit of `uid` was acknowledged with `tid`. `count` is the writer's number of commits. `begun` and
  `acknowledged` are seconds on the monotonic clock.
- `retry`: the commit of `uid` failed with `error`.

After a transient error, the writer retries with the same unique id, as `transaction.attempts()` would. So if a
commit was reported as failed but actually succeeded, the id appears in the database twice.
"""

from __future__ import annotations

import contextlib
import json
import sys
import threading
import time
import uuid
from collections.abc import Iterator
from typing import Any

import transaction
from raftstorage.client import CommitOutcomeUnknown
from raftstorage.client.config.uri import resolve_cluster
from raftstorage.ops.drills.objects import ROOT_KEY, Draft, Mark, slot_name
from transaction.interfaces import TransientError

MARK_PREFIX = "raftstorage-drill:"
#: The cache is small enough to fill within minutes, so any later growth of the process indicates a leak.
CACHE_BYTES = 8 << 20
#: A writer creates one garbage object per this many commits.
DRAFT_EVERY = 10
#: The time in which a client's pause grows to its final value.
SLOWDOWN_SECONDS = 3600.0


def emit_event(**event: Any) -> None:
    sys.stdout.write(json.dumps(event) + "\n")
    sys.stdout.flush()


def open_storage(addresses: str, **options: Any) -> Any:
    """Open a ClientStorage. `addresses` has the format of `DrillTarget.addresses`."""
    return resolve_cluster(f"raftstorage://{addresses}", warm_start=False, **options)[0]()


def watch_input() -> threading.Event:
    """Return an event that is set when standard input is closed."""
    stop = threading.Event()

    def wait_for_end() -> None:
        sys.stdin.read()
        stop.set()

    threading.Thread(target=wait_for_end, daemon=True).start()
    return stop


def generate_pauses(first: float, final: float) -> Iterator[float]:
    """Yield the seconds between a client's transactions. They grow from `first` to `final`, if that is larger."""
    begun = time.monotonic()
    while True:
        yield max(first, final * min(1.0, (time.monotonic() - begun) / SLOWDOWN_SECONDS))


def main(addresses: str, number: int, wait_timeout: float, pause: float = 0.0, final_pause: float = 0.0) -> None:
    import ZODB

    stop = watch_input()
    storage = open_storage(
        addresses, wait_timeout=wait_timeout, commit_timeout=wait_timeout, cache_size=CACHE_BYTES
    )
    with contextlib.closing(ZODB.DB(storage)) as db:
        manager = transaction.TransactionManager(explicit=True)
        manager.begin()
        with contextlib.closing(db.open(manager)) as connection:
            _commit_marks(connection, number, stop, generate_pauses(pause, final_pause))


def _commit_marks(connection: Any, number: int, stop: threading.Event, pauses: Iterator[float]) -> None:
    manager = connection.transaction_manager
    slot = connection.root()[ROOT_KEY][slot_name(number)]
    slot.count  # noqa: B018 - load the slot now, so that only commits are timed
    manager.abort()
    emit_event(event="ready")
    while not stop.wait(next(pauses)):
        uid = uuid.uuid4().hex
        begun = time.monotonic()
        while True:
            try:
                manager.begin()
                slot.latest = mark = Mark(MARK_PREFIX + uid, slot.latest)
                slot.count = count = slot.count + 1
                if count % DRAFT_EVERY == 0:
                    slot.draft = Draft(uid)
                manager.commit()
                tid = mark._p_serial
                break
            except (TransientError, CommitOutcomeUnknown) as error:
                manager.abort()
                emit_event(event="retry", uid=uid, error=f"{type(error).__name__}: {error}"[:300])
                if isinstance(error, CommitOutcomeUnknown) and (
                    tid := _resolve_outcome(connection.db().storage, error, stop)
                ):
                    break
                if stop.is_set():
                    return
        acknowledged = time.monotonic()
        emit_event(event="ack", uid=uid, tid=tid.hex(), count=count, begun=begun, acknowledged=acknowledged)
        mark._p_deactivate()


def _resolve_outcome(storage: Any, unknown: Exception, stop: threading.Event) -> bytes:
    """Query a commit's outcome until it is known. Returns its tid, or b"" if it failed or `stop` is set."""
    while not stop.is_set():
        try:
            return bytes(storage.commit_outcome(unknown))
        except CommitOutcomeUnknown:
            continue  # still unknown after `commit_timeout`, so query again
        except TransientError:
            break
    return b""


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]), *map(float, sys.argv[3:]))
