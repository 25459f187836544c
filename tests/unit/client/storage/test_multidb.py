"""Two databases that use the same cluster by mistake are detected, and several storages on one cluster are
allowed.
"""

from __future__ import annotations

import logging
import weakref
from collections.abc import Callable, Iterator
from contextlib import closing
from io import StringIO
from pathlib import Path
from typing import Any

import pytest
import ZConfig
import ZODB
import ZODB.config
import zodburi
from persistent.mapping import PersistentMapping
from raftstorage.client import ClientStorage
from zc.zlibstorage import ZlibStorage

pytestmark = pytest.mark.integration

Open = Callable[..., ZODB.DB]


@pytest.fixture
def address(tmp_path: Path) -> str:
    return f"embedded:{tmp_path}/one"


@pytest.fixture
def open_db(address: str) -> Iterator[Open]:
    """Return a function that opens a database. All databases are closed after the test."""
    opened: list[Any] = []

    def open_one(name: str, databases: Any, around: Any = None, **options: Any) -> Any:
        opened.append(ClientStorage(address, **options))
        storage = opened[-1] if around is None else around(opened[-1])
        opened.append(ZODB.DB(storage, database_name=name, databases=databases))
        return opened[-1]

    yield open_one
    for each in reversed(opened):
        each.close()


def warnings(caplog: pytest.LogCaptureFixture) -> list[str]:
    """Return the client's warnings only, because a node may also warn about a busy machine."""
    return [
        record.getMessage()
        for record in caplog.records
        if record.levelno >= logging.WARNING and record.name.startswith("raftstorage.client")
    ]


def test_databases_of_a_multi_database_need_separate_clusters(open_db: Open, address: str) -> None:
    main = open_db("main", databases := {})
    with pytest.raises(
        ValueError, match=r"'main' and 'catalog' have the same location: .*Give each storage its own cluster"
    ):
        open_db("catalog", databases)
    assert databases == {"main": main}
    open_db("reader", databases, read_only=True)
    main.close()
    open_db("catalog", databases)  # main is no longer open


def test_a_configuration_file_with_one_directory_twice(address: str) -> None:
    section = f"<raftstorage>\n directory {address.removeprefix('embedded:')}\n </raftstorage>"
    text = "".join(f"<zodb {name}>\n {section}\n</zodb>\n" for name in ("main", "catalog"))
    config, _ = ZConfig.loadConfigFile(ZODB.config.getDbSchema(), StringIO(f"%import raftstorage.client\n{text}"))
    main, catalog = config.database
    with closing(main.open(databases := {})), pytest.raises(ValueError, match="the same location"):
        catalog.open(databases)


def test_wrapped_storage_is_detected_before_anything_is_written(open_db: Open) -> None:
    """ZODB registers the database with the wrapper instead of the storage."""
    main = open_db("main", databases := {}, ZlibStorage)
    with main.transaction() as connection:
        connection.root()["index"] = "of the site"
    catalog = open_db("catalog", databases, ZlibStorage)
    with pytest.raises(ValueError, match="the same location"), catalog.transaction() as connection:
        connection.root()["index"] = "of the catalog"
    with main.transaction() as connection:
        assert connection.root()["index"] == "of the site"


def test_uris_with_different_database_names_log_a_warning(address: str, caplog: pytest.LogCaptureFixture) -> None:
    opened = []
    for name in ("main", "catalog"):
        uri = f"raftstorage+embedded://{address.removeprefix('embedded:')}?database_name={name}"
        open_storage, arguments = zodburi.resolve_uri(uri)
        opened.append(ZODB.DB(open_storage(), **arguments))
    for db in opened:
        db.close()
    (warning,) = warnings(caplog)
    assert warning.startswith("databases 'main' and 'catalog' have the same location: ")


def test_opening_a_database_does_not_keep_the_callers_objects_alive(open_db: Open) -> None:
    """Reading a frame's local variables keeps their values alive until the function returns."""
    thing = PersistentMapping()
    gone = weakref.ref(thing)
    with open_db("main", {}, ZlibStorage).transaction() as connection:
        connection.root()["a"] = 1
    del thing
    assert gone() is None


def test_several_storages_on_one_cluster_log_no_warning(open_db: Open, caplog: pytest.LogCaptureFixture) -> None:
    for n, name in enumerate(("unnamed", "unnamed", "main", "main")):
        with open_db(name, {}).transaction() as connection:
            root = connection.root()
            root[n] = n
            assert sorted(root) == list(range(n + 1))
    assert warnings(caplog) == []
