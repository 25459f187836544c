"""Helpers shared by the tests of cross-site replication."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from raftstorage.client import ClientStorage


def records(directory: Path) -> list[Any]:
    storage = ClientStorage(f"embedded:{directory}")
    try:
        return [
            (each.tid, each.description, [(record.oid, record.data, record.data_txn) for record in each])
            for each in storage.iterator()
        ]
    finally:
        storage.close()
