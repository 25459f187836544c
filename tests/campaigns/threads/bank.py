"""Runs tellers through faults, and checks the result against a replay of the transactions' descriptions."""

from __future__ import annotations

import random
import shutil
import threading
from collections import Counter
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path

import ZODB
from raftstorage.client import ClientStorage
from raftstorage.client.cluster.catalog import Catalog
from raftstorage.ops.local import LocalCluster

from tests.campaigns.threads.tellers import ACCOUNTS, DATABASES, Branch, Outcome, Transfer, create_accounts
from tests.support.polling import wait_for

TELLERS_PER_BRANCH = 4
TRANSFERS_PER_STEP = 40
TIMEOUT_SECONDS = 120
FAULTS = "kill", "pause", "rollback"


class Bank:
    def __init__(self, cluster: LocalCluster, directory: Path) -> None:
        self._cluster = cluster
        self._directory = directory
        self._branches: list[Branch] = []
        self._tellers = []
        self._rollbacks = 0
        #: The acknowledged transfers that a rollback may have discarded.
        self._at_risk: set[str] = set()

    def run(self, faults: Sequence[str], rng: random.Random) -> Counter[str]:
        """Cause the faults one after the other, and return the counts of the tellers' outcomes."""
        Catalog(self._cluster.addresses).create(DATABASES)
        for name in DATABASES:
            with self._open(name) as db:
                create_accounts(db)
        with ExitStack() as stack:
            for api in ("ZODB.DB", "open"):
                self._branches.append(Branch(stack, self._cluster.addresses, self._directory, api))
            threads = stack.enter_context(ThreadPoolExecutor(2 * TELLERS_PER_BRANCH))
            stopped = threading.Event()
            stack.callback(stopped.set)
            for branch in self._branches * TELLERS_PER_BRANCH:
                self._tellers.append(threads.submit(branch.run_teller, random.Random(rng.random()), stopped))
            for fault in faults:
                self._await_transfers()
                getattr(self, f"_cause_{fault}")()
            self._await_transfers()
        for teller in self._tellers:
            teller.result()
        self._check()
        return Counter(each.result for each in self._list_outcomes()) + Counter(faults)

    def _open(self, name: str) -> closing[ZODB.DB]:
        options = {"storage": name, "blob_dir": self._directory / f"oracle-{name}", "consistency": "linearizable"}
        return closing(ZODB.DB(ClientStorage(self._cluster.addresses, **options)))

    def _list_outcomes(self) -> list[Outcome]:
        return [each for branch in self._branches for each in branch.outcomes]

    def _list_acknowledged(self) -> set[str]:
        return {each.transfer.id for each in self._list_outcomes() if each.result == "acknowledged"}

    def _await_transfers(self) -> None:
        goal = len(self._list_acknowledged()) + TRANSFERS_PER_STEP

        def has_advanced() -> bool:
            for teller in self._tellers:
                if teller.done():
                    teller.result()
            return len(self._list_acknowledged()) >= goal

        wait_for(has_advanced, "more transfers", TIMEOUT_SECONDS)

    # ---- faults --------------------------------------------------------------------------------------------

    def _cause_kill(self) -> None:
        leader = self._cluster.leader(TIMEOUT_SECONDS)
        self._cluster.kill(leader)
        self._await_transfers()
        self._cluster.start(leader)

    def _cause_pause(self) -> None:
        leader = self._cluster.leader(TIMEOUT_SECONDS)
        self._cluster.pause(leader)
        self._await_transfers()
        self._cluster.resume(leader)

    def _cause_rollback(self) -> None:
        """Copy all nodes, continue, and put the copies back, as a restore of the machines does."""
        cluster = self._cluster
        nodes = {cluster.node_directory(i): self._directory / f"copy-{i}" for i in cluster.members}
        safe = self._list_acknowledged()
        cluster.stop_all()
        for node, copy in nodes.items():
            shutil.copytree(node, copy)
        cluster.start_all()
        self._await_transfers()
        cluster.stop_all()
        for node, copy in nodes.items():
            shutil.rmtree(node)
            shutil.move(copy, node)
        cluster.start_all()
        self._rollbacks += 1
        self._await_transfers()
        earlier = {each.transfer.id for each in self._list_outcomes() if each.rollback_count < self._rollbacks}
        self._at_risk |= earlier - safe

    # ---- the oracle ----------------------------------------------------------------------------------------

    def _check(self) -> None:
        logs = {name: self._check_database(name) for name in DATABASES}
        for transfer, result, _ in self._list_outcomes():
            counts = {logs[name][transfer.id] for name in (transfer.payer[0], transfer.payee[0])}
            may_be_lost = result == "unknown" or transfer.id in self._at_risk
            allowed = [{0}] if result == "refused" else [{0}, {1}] if may_be_lost else [{1}]
            assert counts in allowed, f"{transfer} was {result}, and its databases have it {counts} times"

    def _check_database(self, name: str) -> Counter[str]:
        """Compare a database with the replay of its log, and count the transactions of each transfer."""
        with self._open(name) as db, db.transaction() as connection:
            descriptions = [each.description for each in db.storage.iterator()]
            transfers = [Transfer.parse(each) for each in descriptions if each.startswith(b"[")]
            root = connection.root()
            assert root["transfers"]() == len(transfers), f"the counter of {name} is wrong"
            for index in range(ACCOUNTS):
                received = [each for each in transfers if each.payee == (name, index)]
                paid = sum(each.amount for each in transfers if each.payer == (name, index))
                account = root["accounts"][index]
                assert account["balance"] == sum(each.amount for each in received) - paid, "a balance is wrong"
                if with_receipts := [each for each in received if each.receipt_bytes]:
                    with account["receipt"].open() as file:
                        assert file.read() == with_receipts[-1].receipt, "a receipt is wrong"
        return Counter(each.id for each in transfers)
