"""Tests of packing a database that other databases refer to."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
import ZODB
from persistent.mapping import PersistentMapping
from raftstorage.client import ClientDisconnected, ClientStorage, POSKeyError, StateLoadError
from raftstorage.client import open as open_database
from raftstorage.client.cluster.calls import gc_marker
from raftstorage.ops.cli import app
from typer.testing import CliRunner
from ZODB.FileStorage import FileStorage

pytestmark = pytest.mark.integration


def ours(db_address: str, **names: Any) -> Any:
    return open_database(db_address, **names)


def zodb(db_address: str, **names: Any) -> Any:
    return ZODB.DB(ClientStorage(db_address), **names)


def both(make: Callable[..., Any], directory: Path) -> tuple[Any, Any]:
    databases: dict[str, Any] = {}
    cars, people = (
        make(f"embedded:{directory / name}", database_name=name, databases=databases)
        for name in ("cars", "people")
    )
    return cars, people


def by_command(db_address: str, *options: str) -> str:
    result = CliRunner().invoke(app, ["pack", "--days=0", "--cluster", db_address, *options])
    assert result.exit_code == 0, result.output
    return result.output


@pytest.mark.parametrize("make", [ours, zodb])
def test_pack_keeps_objects_that_only_another_database_refers_to(
    make: Callable[..., Any], tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    cars, people = both(make, tmp_path)
    with cars.transaction() as connection:  # both roots change, and the marker causes no conflict
        persons = connection.get_connection("people").root()
        persons["ada"] = ada = PersistentMapping(name="Ada")
        persons["bob"] = PersistentMapping(name="Bob")
        connection.get_connection("people").add(ada)
        connection.root()["beetle"] = PersistentMapping(owner=ada)
    with people.transaction() as connection:
        assert sorted(connection.root()) == ["ada", "bob"]
        bob = connection.root()["bob"]._p_oid
        del connection.root()["ada"], connection.root()["bob"]
    people.pack()  # opened together
    assert "were not removed" in caplog.text
    cars.close()
    people.close()

    with (
        open_database(f"embedded:{tmp_path / 'cars'}") as alone,
        alone.transaction() as connection,
        pytest.raises(StateLoadError, match="refers to the database 'people', which is not open"),
    ):
        connection.root["beetle"]["owner"]
    db_address = f"embedded:{tmp_path / 'people'}"
    assert "--collect removes them" in by_command(db_address)
    for each in (ours, zodb):
        alone = each(db_address)
        with alone.transaction() as connection:
            connection.root()["packed by"] = each.__name__
        alone.pack()
        alone.close()
    cars, people = both(make, tmp_path)
    with cars.transaction() as connection:
        assert connection.root()["beetle"]["owner"]["name"] == "Ada"
    cars.close()
    people.close()
    assert "including 2 unreferenced objects" in by_command(db_address, "--collect")
    with open_database(db_address) as alone, alone.transaction() as connection, pytest.raises(POSKeyError):
        connection.get(bob)


@pytest.mark.parametrize("make", [ours, zodb])
def test_reference_stored_at_a_savepoint_sets_the_marker(make: Callable[..., Any], tmp_path: Path) -> None:
    cars, people = both(make, tmp_path)
    with cars.transaction() as connection:
        connection.get_connection("people").add(ada := PersistentMapping(name="Ada"))
        connection.root()["owner"] = ada
        connection.transaction_manager.savepoint()
    cars.close()
    people.close()
    assert "--collect removes them" in by_command(f"embedded:{tmp_path / 'people'}")


def test_a_thread_does_not_rely_on_a_marker_that_another_thread_fails_to_set(
    db_address: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail_after_another_thread_has_called(*_: Any) -> bool:
        patch.undo()
        with ThreadPoolExecutor(1) as pool:
            pool.submit(db.mark_referenced).result()
        raise ClientDisconnected("simulated failure")

    with open_database(db_address) as db, monkeypatch.context() as patch:
        patch.setattr(gc_marker, "mark", fail_after_another_thread_has_called)
        with pytest.raises(ClientDisconnected):
            db.mark_referenced()
        assert gc_marker.is_marked(db.storage.cluster)


def test_unreferenced_database_has_no_marker(tmp_path: Path) -> None:
    cars, people = both(ours, tmp_path)
    with people.transaction() as connection:
        connection.root["ada"] = PersistentMapping()
    with cars.transaction() as connection:
        connection.root["names"] = list(connection.get_connection("people").root)
    with people.transaction() as connection:
        del connection.root["ada"]
    cars.close()
    people.close()
    assert "including 1 unreferenced object\n" in by_command(f"embedded:{tmp_path / 'people'}")


def test_marker_is_copied_with_the_data(tmp_path: Path) -> None:
    """The marker survives a FileStorage in which ZODB has rewritten the root."""
    cars, people = both(ours, tmp_path)
    with people.transaction() as connection:
        connection.root["ada"] = PersistentMapping(name="Ada")
    with cars.transaction() as connection:
        connection.root["beetle"] = [connection.get_connection("people").root["ada"]]
    file = FileStorage(str(tmp_path / "Data.fs"))
    file.copyTransactionsFrom(people.storage)
    cars.close()
    people.close()
    with ZODB.DB(file).transaction() as connection:
        del connection.root()["ada"]
    copy = ClientStorage(f"embedded:{tmp_path / 'copy'}")
    copy.copyTransactionsFrom(file)
    copy.close()
    file.close()
    assert "--collect removes them" in by_command(f"embedded:{tmp_path / 'copy'}")
