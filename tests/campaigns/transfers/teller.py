"""A process that transfers money between two databases until it kills itself with SIGKILL.

Arguments: the addresses, a directory for blobs, one of KILL_POINTS, the share of large transfers, and a seed. It
prints the tid of each acknowledged transfer.
"""

from __future__ import annotations

import itertools
import os
import random
import signal
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import transaction
import ZODB
from persistent.mapping import PersistentMapping
from raftstorage.client import ClientStorage
from ZODB.blob import Blob
from ZODB.POSException import ConflictError

NAMES = ("checking", "savings")
ACCOUNTS = 4
LEASE_MS = 100
LARGE_BYTES = 2 << 20
KILL_POINTS = ("between the finishes", "during the first finish", "between the votes", "after the votes")


def open_databases(addresses: str, directory: Path) -> list[ZODB.DB]:
    """Open both databases, and return them in the order in which they vote and finish."""
    storages = [
        ClientStorage(addresses, storage=name, blob_dir=directory / name, wait_timeout=60) for name in NAMES
    ]
    return [ZODB.DB(storage) for storage in sorted(storages, key=ClientStorage.sortKey)]


class Hook:
    """A data manager that calls `function` in the given phase, directly after the database `db`."""

    def __init__(self, db: ZODB.DB, phase: str, function: Callable[[], object]) -> None:
        self.sortKey = lambda: db.storage.sortKey() + "~"
        for name in ("abort", "tpc_begin", "commit", "tpc_vote", "tpc_finish", "tpc_abort"):
            setattr(self, name, (lambda _: function()) if name == phase else (lambda _: None))


def kill() -> None:
    os.kill(os.getpid(), signal.SIGKILL)


def change(account: Any, money: int, rng: random.Random, *, is_large: bool) -> None:
    account["balance"] += money
    if is_large:
        account["statement"] = PersistentMapping(data=rng.randbytes(LARGE_BYTES))
    if is_large or rng.random() < 0.2:
        account["receipt"], account["receipt balance"] = Blob(b"%d" % account["balance"]), account["balance"]


def main(addresses: str, directory: str, point: str, large_share: str, seed: str) -> None:
    rng = random.Random(seed)
    first, second = open_databases(addresses, Path(directory))
    roots = [db.open().root() for db in (first, second)]
    delay = rng.expovariate(1 / 0.01)
    killers = [
        Hook(first, "tpc_finish", kill),
        Hook(second, "tpc_vote", lambda: threading.Timer(delay, kill).start()),
        Hook(first, "tpc_vote", kill),
        Hook(second, "tpc_vote", kill),
    ]
    fatal_attempt = rng.randrange(4)
    for attempt in itertools.count():
        current = transaction.begin()
        money, is_large = rng.randrange(1, 100), rng.random() < float(large_share)
        accounts = [root[rng.randrange(ACCOUNTS)] for root in roots]
        for account, share in zip(accounts, (money, -money), strict=True):
            change(account, share, rng, is_large=is_large)
        if rng.random() < 0.2:  # outlast the lease of one vote or of both
            current.join(Hook(rng.choice((first, second)), "tpc_vote", lambda: time.sleep(1.5 * LEASE_MS / 1000)))
        if attempt >= fatal_attempt:
            current.join(killers[KILL_POINTS.index(point)])
        try:
            current.commit()
        except ConflictError:
            transaction.abort()
        else:
            print(accounts[0]._p_serial.hex(), flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
