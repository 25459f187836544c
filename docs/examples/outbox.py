"""An outbox: an order commits together with its job, and a worker copies the order to PostgreSQL.

The web applications in docs/guide/python-service.md import this module. To run the worker:

    RAFTSTORAGE_URI=raftstorage://... LEDGER_DSN='dbname=shop' python outbox.py
"""

import logging
import os
import time
from collections.abc import Callable
from contextlib import closing
from functools import partial
from itertools import islice
from typing import Any

import psycopg2
import transaction
import ZODB
import zodburi
from BTrees.OOBTree import OOBTree
from persistent.mapping import PersistentMapping
from raftstorage.client import CommitOutcomeUnknown
from transaction.interfaces import TransientError

MAX_BATCH_JOBS = 100
MAX_TEXT_CHARS = 200
POLL_SECONDS = 1.0

log = logging.getLogger("outbox")


class InvalidOrder(ValueError):
    """PostgreSQL might refuse the order, whose job would then block the queue."""


def open_database(uri: str) -> ZODB.DB:
    open_storage, options = zodburi.resolve_uri(uri)
    return ZODB.DB(open_storage(), **options)


def run(db: ZODB.DB, function: Callable[..., Any], *arguments: Any) -> Any:
    """Call `function(root, *arguments)` in a transaction, with three attempts. It must return plain values."""
    manager = transaction.TransactionManager(explicit=True)

    def attempt() -> Any:
        manager.get().description = function.__name__  # `raftstorage log` shows it
        return function(connection.root(), *arguments)

    with closing(db.open(manager)) as connection:
        return manager.run(attempt)


def place_order(root: Any, order_id: str, item: str) -> None:
    """Store an order and its job. The caller chooses the id, so that a repeated request changes nothing."""
    for text in (order_id, item):
        if not (isinstance(text, str) and text.isprintable() and len(text) <= MAX_TEXT_CHARS):
            raise InvalidOrder(f"the id and the item must be printable texts of up to {MAX_TEXT_CHARS} characters")
    if "orders" not in root:
        root["orders"] = OOBTree()
        root["outbox"] = OOBTree()
    if order_id not in root["orders"]:
        root["orders"][order_id] = PersistentMapping(item=item)
        root["outbox"][order_id] = item


def read_jobs(root: Any) -> dict[str, str]:
    return dict(islice(root.get("outbox", {}).items(), MAX_BATCH_JOBS))


def delete_jobs(root: Any, jobs: dict[str, str]) -> None:
    for order_id in jobs:
        root["outbox"].pop(order_id, None)


def write_rows(dsn: str, jobs: dict[str, str]) -> None:
    """Commit one row for each job. The primary key makes a repetition harmless."""
    insert = "INSERT INTO ledger (order_id, item) VALUES (%s, %s) ON CONFLICT (order_id) DO NOTHING"
    with closing(psycopg2.connect(dsn)) as sql, sql, sql.cursor() as cursor:
        cursor.executemany(insert, jobs.items())


def process_jobs(db: ZODB.DB, perform: Callable[[dict[str, str]], None]) -> int:
    """Perform one batch of jobs, and return its size. A crash at any point leaves the unfinished jobs queued."""
    jobs = run(db, read_jobs)
    if jobs:
        perform(jobs)  # outside any ZODB transaction, and before the jobs are deleted
        run(db, delete_jobs, jobs)
    return len(jobs)


def main() -> None:
    logging.basicConfig(level=logging.INFO)
    db = open_database(os.environ["RAFTSTORAGE_URI"])
    perform = partial(write_rows, os.environ["LEDGER_DSN"])
    while True:
        try:
            if process_jobs(db, perform) == MAX_BATCH_JOBS:
                continue
        except (TransientError, CommitOutcomeUnknown, psycopg2.OperationalError) as error:
            log.warning("the jobs will run again after %r", error)
        time.sleep(POLL_SECONDS)


if __name__ == "__main__":
    main()
