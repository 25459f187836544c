"""Threads that share their storages, and transfer money within and between two databases."""

from __future__ import annotations

import json
import random
import threading
import uuid
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import NamedTuple

import transaction
import ZODB
from BTrees.Length import Length
from persistent.mapping import PersistentMapping
from raftstorage.client import ClientStorage, CommitOutcomeUnknown
from raftstorage.client import open as open_database
from transaction.interfaces import TransientError
from ZODB.blob import Blob

DATABASES = "checking", "savings"
ACCOUNTS = 12
#: A receipt of this size is uploaded, and not carried with its vote. Its content repeats in a retry.
LARGE_RECEIPT_BYTES = 300_000
MAX_ATTEMPTS = 4


class Transfer(NamedTuple):
    """A transaction's description, from which the oracle replays it. An account is a database and an index."""

    id: str
    payer: tuple[str, int]
    payee: tuple[str, int]
    amount: int
    receipt_bytes: int

    @classmethod
    def parse(cls, description: bytes) -> Transfer:
        id_, payer, payee, amount, receipt_bytes = json.loads(description)
        return cls(id_, tuple(payer), tuple(payee), amount, receipt_bytes)

    @property
    def receipt(self) -> bytes:
        return random.Random(self.id).randbytes(self.receipt_bytes)


class Outcome(NamedTuple):
    transfer: Transfer
    result: str  # "acknowledged", "refused" or "unknown"
    rollback_count: int  # of the teller's client, after the last attempt


def create_accounts(db: ZODB.DB) -> None:
    with db.transaction() as connection:
        accounts = [PersistentMapping(balance=0) for _ in range(ACCOUNTS)]
        connection.root().update(accounts=accounts, inflow=Length(), transfers=Length())


class Branch:
    """One client of each database, through `ZODB.DB` or `open`, for any number of tellers."""

    def __init__(self, stack: ExitStack, addresses: str, directory: Path, api: str) -> None:
        self._api = api
        self._databases = {}
        for name in DATABASES:
            storage = ClientStorage(addresses, storage=name, blob_dir=directory / f"{api}-{name}")
            self._databases[name] = ZODB.DB(storage) if api == "ZODB.DB" else open_database(storage)
            stack.callback(self._databases[name].close)
        self._lock = threading.Lock()
        #: The most transfers that any teller has seen, by database and rollback count.
        self._seen: dict[tuple[str, int], int] = {}
        self.outcomes: list[Outcome] = []

    def count_rollbacks(self, name: str) -> int:
        return self._databases[name].storage.cluster.invalidations.accepted_rollback_count

    def run_teller(self, rng: random.Random, stopped: threading.Event) -> None:
        accounts = [(name, index) for name in DATABASES for index in range(ACCOUNTS)]
        while not stopped.is_set():
            receipt_bytes = rng.choices((0, 100, LARGE_RECEIPT_BYTES), (16, 3, 1))[0]
            payer, payee = rng.sample(accounts, 2)
            transfer = Transfer(uuid.uuid4().hex, payer, payee, rng.randrange(1, 100), receipt_bytes)
            result = self._retry(transfer)
            self.outcomes.append(Outcome(transfer, result, min(map(self.count_rollbacks, DATABASES))))

    def _retry(self, transfer: Transfer) -> str:
        for _ in range(MAX_ATTEMPTS):
            try:
                self._commit(transfer)
            except CommitOutcomeUnknown:
                return "unknown"
            except TransientError:
                continue
            return "acknowledged"
        return "refused"

    def _commit(self, transfer: Transfer) -> None:
        names = sorted({transfer.payer[0], transfer.payee[0]})
        timelines = {name: (name, self.count_rollbacks(name)) for name in names}
        floors = {name: self._seen.get(timelines[name], 0) for name in names}
        with self._open_roots(names) as (manager, roots):
            counts = {name: roots[name]["transfers"]() for name in names}
            for name, root in roots.items():
                total = sum(account["balance"] for account in root["accounts"])
                inflow = root["inflow"]()
                if self.count_rollbacks(name) == timelines[name][1]:
                    assert total == inflow, f"a snapshot of {name} is torn"
                    assert counts[name] >= floors[name], f"a snapshot of {name} lacks what another thread has seen"
                root["transfers"].change(1)
            _move_money(roots, transfer)
            manager.get().description = json.dumps(transfer)
            manager.commit()
        with self._lock:
            for name, timeline in timelines.items():
                self._seen[timeline] = max(self._seen.get(timeline, 0), counts[name] + 1)

    @contextmanager
    def _open_roots(self, names: list[str]) -> Iterator:
        manager = transaction.TransactionManager()
        with ExitStack() as stack:
            roots = {}
            for name in names:
                db = self._databases[name]
                connection = db.open(manager) if self._api == "ZODB.DB" else db.connect(manager)
                stack.callback(connection.close)
                roots[name] = connection
            # An abort after the commit would wait out an outage, and so date the outcome after a later rollback.
            try:
                manager.begin()
                yield manager, {name: connection.root() for name, connection in roots.items()}
            except BaseException:
                manager.abort()
                raise


def _move_money(roots: dict, transfer: Transfer) -> None:
    for (name, index), amount in ((transfer.payer, -transfer.amount), (transfer.payee, transfer.amount)):
        roots[name]["accounts"][index]["balance"] += amount
        roots[name]["inflow"].change(amount)
    if transfer.receipt_bytes:
        name, index = transfer.payee
        roots[name]["accounts"][index]["receipt"] = Blob(transfer.receipt)
