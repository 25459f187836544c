"""Runs tellers against a cluster, kills leaders, and audits both databases."""

from __future__ import annotations

import random
import signal
from collections import Counter, deque
from collections.abc import Sequence
from contextlib import ExitStack, closing
from pathlib import Path

import transaction
import ZODB
from persistent.mapping import PersistentMapping
from raftstorage.client.cluster.catalog import Catalog
from raftstorage.ops.local import LocalCluster

from tests.campaigns.transfers.teller import ACCOUNTS, KILL_POINTS, LARGE_BYTES, NAMES, open_databases
from tests.support.commands import ForkedProcess

CONCURRENT_TELLERS = 2
TIMEOUT_SECONDS = 120


def run_bank(
    cluster: LocalCluster, directory: Path, rng: random.Random, kills: int, leader_every: int, large_share: float
) -> Counter[str]:
    """Audit the bank after each of `kills` kills, and return what happened. Raises AssertionError on a failure."""
    counts: Counter[str] = Counter()
    acknowledged: set[bytes] = set()
    Catalog(cluster.addresses, False, TIMEOUT_SECONDS).create(NAMES)
    with ExitStack() as stack:
        databases = [stack.enter_context(closing(db)) for db in open_databases(cluster.addresses, directory)]
        for db in databases:
            with db.transaction() as connection:
                connection.root().update({number: PersistentMapping(balance=0) for number in range(ACCOUNTS)})
        opening_tid = max(db.lastTransaction() for db in databases)
        tellers: deque[ForkedProcess] = deque()
        stack.callback(lambda: [process.kill() for process in tellers])
        client_kills, started = kills - kills // leader_every, 0
        for number in range(1, kills + 1):
            while len(tellers) < CONCURRENT_TELLERS and started < client_kills:
                point, home = KILL_POINTS[started % len(KILL_POINTS)], directory / f"teller-{started}"
                arguments = [cluster.addresses, str(home), point, str(large_share), str(rng.random())]
                tellers.append(
                    ForkedProcess("tests.campaigns.transfers.teller", arguments, home.with_suffix(".log"))
                )
                started += 1
            if number % leader_every:
                output, errors = tellers[0].communicate(TIMEOUT_SECONDS)
                assert tellers.popleft().returncode == -signal.SIGKILL, errors
                acknowledged.update(map(bytes.fromhex, output.split()))
                counts["client kills"] += 1
            else:
                leader = cluster.leader(TIMEOUT_SECONDS)
                cluster.kill(leader)
                cluster.start(leader)
                counts["leader kills"] += 1
            audit(databases)
        counts.update(check_history(databases, opening_tid, acknowledged))
    return counts


def audit(databases: Sequence[ZODB.DB]) -> None:
    """Check the total and the blobs at the tids that `last_transactions` returns."""
    tids, total = databases[0].storage.last_transactions(), 0
    for db in databases:
        db.storage.catch_up()
        with closing(db.open(transaction.TransactionManager(), at=tids[db.storage.cluster.database])) as snapshot:
            for account in snapshot.root().values():
                total += account["balance"]
                if "receipt" in account:
                    with account["receipt"].open() as file:
                        assert int(file.read()) == account["receipt balance"]
    assert total == 0, f"the accounts hold {total} at {tids}"


def check_history(databases: Sequence[ZODB.DB], opening_tid: bytes, acknowledged: set[bytes]) -> dict[str, int]:
    """Check that both databases have the same transfers, including all acknowledged ones, and count them."""
    end = max(databases[0].storage.last_transactions().values())
    first, second = (
        {
            each.tid: sum(len(record.data) for record in each) > LARGE_BYTES
            for each in db.storage.iterator(stop=end)
            if each.tid > opening_tid
        }
        for db in databases
    )
    assert first == second, "the databases have different transfers"
    assert acknowledged <= first.keys(), "an acknowledged transfer is lost"
    return {
        "transfers": len(first),
        "large transfers": sum(first.values()),
        "transfers committed by a killed client": len(first) - len(acknowledged),
    }
