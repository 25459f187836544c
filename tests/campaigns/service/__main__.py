"""Runs docs/guide/python-service.md through handovers and kills: `python -m tests.campaigns.service`.

The application reaches three nodes only through HAProxy. Every order must end with exactly one row in PostgreSQL.
Requires root, `haproxy`, `ip`, `curl` and PostgreSQL. Everything runs in private namespaces.
"""

from __future__ import annotations

import os
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path
from typing import Annotated

import typer
from raftstorage.ops.bench.postgresql import postgresql_server
from raftstorage.ops.local import LocalCluster

from tests.campaigns.service import oracle
from tests.campaigns.service.customers import Customers
from tests.campaigns.service.deployment import Deployment
from tests.support.namespaces import run_in_namespaces
from tests.support.polling import wait_for

#: Longer than the page's `commit_timeout`, and than a worker's round without a majority.
OUTAGE_SECONDS = 12
MAX_OUTAGES = 10
ORDERS_BETWEEN_FAULTS = 100
UNKNOWN = "503 CommitOutcomeUnknown"


def kill_leader_during_unknown_commits(cluster: LocalCluster, customers: Customers) -> None:
    """Freeze the followers until a commit's outcome is unknown, and then kill the leader.

    An outage that catches no commit between its two phases is repeated.
    """
    for _ in range(MAX_OUTAGES):
        before = customers.count_responses()[UNKNOWN]
        leader = cluster.leader(timeout=60)
        followers = [i for i in cluster.members if i != leader]
        for i in followers:
            cluster.pause(i)
        time.sleep(OUTAGE_SECONDS)
        is_unknown = customers.count_responses()[UNKNOWN] > before
        if is_unknown:
            cluster.kill(leader)
        for i in followers:
            cluster.resume(i)
        if is_unknown:
            return
        customers.wait_for_orders(ORDERS_BETWEEN_FAULTS)
    raise AssertionError(f"no outcome was unknown in {MAX_OUTAGES} outages")


def run_faults(deployment: Deployment, customers: Customers, faults: list[str]) -> None:
    for fault in faults:
        before = customers.count_responses()
        if fault == "handover":
            deployment.transfer_leader()
        elif fault == "kill":
            deployment.kill_leader_and_application()
        else:
            kill_leader_during_unknown_commits(deployment.cluster, customers)
        deployment.cluster.leader(timeout=60)
        deployment.cluster.start_all()
        customers.wait_for_orders(ORDERS_BETWEEN_FAULTS)
        print(f"{fault}: {dict(customers.count_responses() - before)}", flush=True)


def run_campaign(directory: Path, framework: str, server: str, seed: int) -> None:
    faults = ["handover"] * 10
    for position, kill in ((3, "outage and kill"), (7, "kill"), (11, "outage and kill")):
        faults.insert(position, kill)
    with postgresql_server(has_standby=False) as sql, Deployment(directory, sql.dsn) as deployment:
        old_orders = oracle.write_old_database(directory)
        deployment.start_application(framework, server)
        oracle.record_inserts(sql.dsn)
        deployment.start_workers()
        with Customers(deployment.address, seed) as customers:
            customers.wait_for_orders(ORDERS_BETWEEN_FAULTS)
            run_faults(deployment, customers, faults)
        deployment.check_programs()
        assert "raftstorage_client_commits_total" in deployment.read_metrics()
        wait_for(lambda: not oracle.read_export(deployment.export()).jobs, "an empty outbox", 60, interval=1)
        known = old_orders | {"1": "tea"}  # the page's `curl`
        counts = oracle.check(
            oracle.read_export(deployment.export()),
            sql.dsn,
            known | customers.sent,
            {*known, *customers.confirmed},
        )
    print(f"faults: {dict(Counter(faults))}\nresponses: {dict(customers.responses)}\n{counts}")
    assert not customers.responses["500"], "the application did not handle an error: see server.log"
    print("every order has exactly one row")


def main(
    framework: Annotated[str, typer.Option(help="Pyramid or Flask.")] = "Pyramid",
    server: Annotated[str, typer.Option(help="gunicorn or waitress.")] = "gunicorn",
    seed: int = 0,
) -> None:
    """Place orders through ten handovers and three kills of the leader."""
    if os.getpid() != 1:
        raise typer.Exit(
            run_in_namespaces([sys.executable, "-m", __package__, *sys.argv[1:]], forwards_input=False)
        )
    directory = Path(tempfile.mkdtemp(prefix="service-"))
    print(f"the logs are in {directory}", flush=True)
    run_campaign(directory, framework, server, seed)


if __name__ == "__main__":
    typer.run(main)
