"""A drill's reader process: reads the writers' objects at a steady rate, and reports inconsistent reads.

Usage: `python -m raftstorage.ops.drills.reader ADDRESSES NUMBER WAIT_TIMEOUT CONSISTENCY FINAL_PAUSE_SECONDS`

The reader exits when its standard input is closed. It prints one JSON event per line:

- `ready`: the reader has connected.
- `read`: `count` transactions finished since the last such event. Unless CONSISTENCY is empty, `reads` lists the
  start time, end time and observed commit counts of each transaction, and whether "latest" fell back to the last
  known state.
- `retry`: a transaction failed with a transient `error`.
- `wrong`: a read was inconsistent, as described in `what`.

Within a transaction, each writer's commit count must agree with its chain of recent commits. Between transactions,
no count may decrease, unless the storage has reported a failover to a site that is missing some commits.
"""

from __future__ import annotations

import contextlib
import sys
import threading
import time
from collections.abc import Callable
from typing import Any

from prometheus_client import CollectorRegistry
from raftstorage.ops.drills.objects import ROOT_KEY
from raftstorage.ops.drills.writer import CACHE_BYTES, emit_event, generate_pauses, open_storage, watch_input
from transaction.interfaces import TransientError

PAUSE_SECONDS = 0.02
REPORT_INTERVAL_SECONDS = 0.25
#: The number of each writer's latest commits that a read checks.
CHECKED_COMMITS = 5
_STORAGE_NAME = "drill reader"
_FALLBACK_METRIC = "raftstorage_client_barrier_fallbacks_total"


def main(addresses: str, number: int, wait_timeout: float, consistency: str, final_pause: float) -> None:
    import ZODB

    stop, registry = watch_input(), CollectorRegistry()

    def count_fallbacks() -> float:
        if consistency != "latest":
            return 0.0
        return registry.get_sample_value(_FALLBACK_METRIC, {"storage": _STORAGE_NAME}) or 0.0

    storage = open_storage(
        addresses,
        wait_timeout=wait_timeout,
        read_only=True,
        cache_size=CACHE_BYTES,
        consistency=consistency or "snapshot",
        name=_STORAGE_NAME,
        registry=registry,
    )
    with contextlib.closing(ZODB.DB(storage)) as db:
        emit_event(event="ready")
        _read_loop(db, stop, final_pause, count_fallbacks, record_reads=bool(consistency))


def _read_loop(
    db: Any, stop: threading.Event, final_pause: float, count_fallbacks: Callable[[], float], *, record_reads: bool
) -> None:
    newest: dict[str, int] = {}
    done, reported_at = 0, time.monotonic()
    steps: list[Any] = []
    fallbacks = count_fallbacks()
    feed, rollback_count = db.storage.cluster.invalidations, 0  # the rollback count of the previous transaction

    def report_reads() -> None:
        emit_event(event="read", count=done, **({"reads": steps} if record_reads else {}))

    pauses = generate_pauses(PAUSE_SECONDS, final_pause)
    while not stop.wait(next(pauses)):
        begun = time.monotonic()
        try:
            began_in = feed.rollback_count
            with db.transaction() as connection:
                if feed.rollback_count != rollback_count:
                    newest.clear()
                rollback_count = began_in
                _check_slots(connection, newest)
            done += 1
            if record_reads:
                ended, earlier_fallbacks, fallbacks = time.monotonic(), fallbacks, count_fallbacks()
                steps.append((begun, ended, dict(newest), fallbacks > earlier_fallbacks))
        except TransientError as error:
            emit_event(event="retry", error=f"{type(error).__name__}: {error}"[:300])
        if time.monotonic() - reported_at >= REPORT_INTERVAL_SECONDS:
            report_reads()
            done, reported_at, steps = 0, time.monotonic(), []
    report_reads()


def _check_slots(connection: Any, newest: dict[str, int]) -> None:
    for name, slot in connection.root()[ROOT_KEY].items():
        if slot.count < newest.get(name, 0):
            emit_event(event="wrong", what=f"{name} went back from {newest[name]} commits to {slot.count}")
        newest[name] = slot.count
        mark, length = slot.latest, 0
        while mark is not None and length < CHECKED_COMMITS:
            mark.uid  # noqa: B018 - load it
            mark, length = mark.previous, length + 1
        if length < min(slot.count, CHECKED_COMMITS):
            emit_event(event="wrong", what=f"{name} has {slot.count} commits, but a chain of {length}")
    connection.cacheMinimize()


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]), float(sys.argv[3]), sys.argv[4], float(sys.argv[5]))
