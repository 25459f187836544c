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

from tests.campaigns.service import oracle
from tests.campaigns.service.customers import Customers
from tests.campaigns.service.deployment import Deployment
from tests.support.namespaces import run_in_namespaces
from tests.support.polling import wait_for

#: Longer than the page's `commit_timeout`, and than a worker's round without a majority.
OUTAGE_SECONDS = 12
ORDERS_BETWEEN_FAULTS = 100


def kill_leader(deployment: Deployment, *, after_outage: bool) -> None:
    """Kill the leader together with the server and the outbox workers, or alone after an outage.

    In the outage, the followers are frozen, so the outcome of each commit that the leader has received is unknown.
    """
    cluster = deployment.cluster
    if after_outage:
        leader = cluster.leader(timeout=60)
        followers = [i for i in cluster.members if i != leader]
        for i in followers:
            cluster.pause(i)
        time.sleep(OUTAGE_SECONDS)
        cluster.kill(leader)
        for i in followers:
            cluster.resume(i)
    else:
        deployment.kill_leader_and_application()
    cluster.leader(timeout=60)
    cluster.start_all()


def run_faults(deployment: Deployment, customers: Customers, faults: list[str]) -> None:
    for fault in faults:
        before = customers.count_responses()
        if fault == "handover":
            deployment.transfer_leader()
        else:
            kill_leader(deployment, after_outage=fault == "outage and kill")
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
    assert customers.responses["503 CommitOutcomeUnknown"], "no outcome was unknown, so the run proves too little"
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
