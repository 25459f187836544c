"""Fixtures for import and export tests: an embedded database, and configuration files for other storages."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest
from raftstorage.client import ClientStorage
from raftstorage.client.cluster.catalog import Catalog

from tests.unit.ops.transfer.files import content


@pytest.fixture
def db_address(tmp_path: Path) -> str:
    """The address of an embedded database."""
    return f"embedded:{tmp_path}/database"


@pytest.fixture
def create_database(shared_nodes: Any) -> Callable[[], str]:
    """Return a function that creates a database on running nodes. It opens faster than an embedded database."""

    def create() -> str:
        Catalog(shared_nodes.addresses).create(name := f"db-{uuid4().hex}")
        return f"{shared_nodes.addresses}/{name}"

    return create


@pytest.fixture
def stored(db_address: str) -> Callable[[], list[tuple[Any, ...]]]:
    """Return a function that reads the database's transactions in the format of `content`."""

    def read() -> list[tuple[Any, ...]]:
        storage = ClientStorage(db_address, read_only=True)
        try:
            return content(storage.iterator())
        finally:
            storage.close()

    return read


@pytest.fixture
def config(tmp_path: Path) -> Callable[[str], str]:
    """Return a function that writes a ZConfig file and returns its path."""

    def write(text: str) -> str:
        path = tmp_path / f"storage-{len(list(tmp_path.glob('*.conf')))}.conf"
        path.write_text(text)
        return str(path)

    return write


@pytest.fixture
def relstorage(tmp_path: Path, config: Callable[[str], str]) -> Callable[..., str]:
    """Return a function that writes the ZConfig file of a RelStorage on SQLite."""

    def write(name: str, *, keep_history: bool = True) -> str:
        return config(
            f"%import relstorage\n<relstorage>\n keep-history {str(keep_history).lower()}\n"
            f"<sqlite3>\n data-dir {tmp_path}/{name}\n</sqlite3>\n</relstorage>"
        )

    return write
