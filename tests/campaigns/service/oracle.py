"""Compares the customers' notes, an export of the database, and the ledger. It uses no code of the example."""

from __future__ import annotations

from collections import Counter
from contextlib import closing
from pathlib import Path
from typing import NamedTuple

import psycopg2
import ZODB
from BTrees.OOBTree import OOBTree
from persistent.mapping import PersistentMapping
from ZODB.FileStorage import FileStorage
from ZODB.utils import get_pickle_metadata, z64

#: The trigger also fires for an insert that the primary key then discards.
_RECORD_INSERTS = """
CREATE TABLE inserts (order_id text);
CREATE FUNCTION record_insert() RETURNS trigger LANGUAGE plpgsql
    AS 'BEGIN INSERT INTO inserts VALUES (NEW.order_id); RETURN NEW; END';
CREATE TRIGGER record_insert BEFORE INSERT ON ledger FOR EACH ROW EXECUTE FUNCTION record_insert();
"""


class Export(NamedTuple):
    orders: dict[str, str]
    jobs: int
    #: The records of orders in the whole history. An order that was placed twice has two.
    order_records: int


def write_old_database(directory: Path) -> dict[str, str]:
    """Write the files of the old ZEO server, with orders whose jobs are pending, and return those orders."""
    orders = {f"old-{number}": f"old item {number}" for number in range(20)}
    storage = FileStorage(str(directory / "Data.fs"), blob_dir=str(directory / "blobs"))
    with closing(ZODB.DB(storage)) as db, db.transaction() as connection:
        connection.root.orders = OOBTree({key: PersistentMapping(item=item) for key, item in orders.items()})
        connection.root.outbox = OOBTree(orders)
    return orders


def record_inserts(dsn: str) -> None:
    with closing(psycopg2.connect(dsn)) as sql, sql, sql.cursor() as cursor:
        cursor.execute(_RECORD_INSERTS)


def read_export(path: Path) -> Export:
    storage = FileStorage(str(path), read_only=True)
    with closing(ZODB.DB(storage)) as db, db.transaction() as connection:
        records = (record for transaction in storage.iterator() for record in transaction if record.oid != z64)
        classes = Counter(get_pickle_metadata(record.data)[1] for record in records)
        orders = {key: order["item"] for key, order in connection.root.orders.items()}
        return Export(orders, len(connection.root.outbox), classes["PersistentMapping"])


def check(export: Export, dsn: str, sent: dict[str, str], confirmed: set[str]) -> dict[str, int]:
    """Assert that each confirmed order exists, and that each order has one row. Returns the counts."""
    with closing(psycopg2.connect(dsn)) as sql, sql.cursor() as cursor:
        cursor.execute("SELECT order_id, item FROM ledger")
        rows = Counter(cursor.fetchall())
        cursor.execute("SELECT count(*) FROM inserts")
        (inserts,) = cursor.fetchone()
    orders = Counter(export.orders.items())
    faults = {
        "confirmed orders that are lost": confirmed - export.orders.keys(),
        "orders that nobody sent": export.orders.items() - sent.items(),
        "orders without a row": orders - rows,
        "surplus rows": rows - orders,
    }
    assert not any(faults.values()), {name: sorted(found) for name, found in faults.items() if found}
    assert export.order_records == len(orders), f"{len(orders)} orders were stored {export.order_records} times"
    return {
        "sent": len(sent),
        "confirmed": len(confirmed),
        "orders": len(orders),
        "orders that were never confirmed": len(orders) - len(confirmed),
        "rows": rows.total(),
        "repeated inserts": inserts - rows.total(),
    }
