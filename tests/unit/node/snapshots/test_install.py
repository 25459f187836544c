"""Tests of switching the active database, on a real disk. See test_install_crashes.py for crashes."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from raftstorage.node.snapshots.install import (
    InstalledDatabase,
    InstallError,
    current_database,
    database_name,
    mark_disposable,
    remove_database,
    remove_stale_databases,
    switch_database,
)


def make_directory(directory: Path, name: str) -> Path:
    path = directory / name
    path.mkdir(parents=True)
    (path / "CURRENT").write_text(name)
    return path


def names(directory: Path) -> list[str]:
    return sorted(path.name for path in directory.iterdir())


def test_initial_database_is_db(tmp_path: Path) -> None:
    assert current_database(tmp_path) == InstalledDatabase("db", 0, 0)
    make_directory(tmp_path, "db")
    assert current_database(tmp_path) == InstalledDatabase("db", 0, 0)


def test_active_database_is_the_last_one_switched_to(tmp_path: Path) -> None:
    for name, index, term in (("db-7-1", 7, 1), ("db-12-3", 12, 3)):
        make_directory(tmp_path, name)
        switch_database(tmp_path, name, index, term)
        assert current_database(tmp_path) == InstalledDatabase(name, index, term)
    assert json.loads((tmp_path / "database").read_bytes()) == {"name": "db-12-3", "index": 12, "term": 3}


def test_startup_removes_only_inactive_databases(tmp_path: Path) -> None:
    for name in ("db", "db-7-1", "db-9-1", "removed-db-3-1", "log", "snapshots", "incoming", "db-old", "dbx"):
        make_directory(tmp_path, name)
    (tmp_path / "node.json").write_text("{}")
    for name in ("db-2026-12", "removed-pages"):  # an operator's
        make_directory(tmp_path, name)
    switch_database(tmp_path, "db-7-1", 7, 1)
    (tmp_path / "database.tmp").write_text("half a na")
    switch_database(tmp_path, "db-9-1", 9, 1)
    (tmp_path / "database.tmp").write_text("half a na")
    remove_stale_databases(tmp_path)
    assert names(tmp_path) == [
        "database", "db-2026-12", "db-9-1", "db-old", "dbx", "incoming", "log", "node.json", "removed-pages",
        "snapshots",
    ]  # fmt: skip
    remove_stale_databases(tmp_path)
    assert current_database(tmp_path) == InstalledDatabase("db-9-1", 9, 1)


def test_startup_on_the_initial_database_removes_an_uninstalled_snapshot(tmp_path: Path) -> None:
    make_directory(tmp_path, "db")
    mark_disposable(make_directory(tmp_path, "db-9-1"))
    remove_stale_databases(tmp_path)
    assert names(tmp_path) == ["db"]


def test_the_only_database_survives_the_loss_of_the_pointer_file(tmp_path: Path) -> None:
    mark_disposable(make_directory(tmp_path, "db-9-1"))
    with pytest.raises(InstallError, match="database is missing") as raised:
        remove_stale_databases(tmp_path)
    advice = str(raised.value).partition("with the content ")[2]
    (tmp_path / "database").write_text(advice.replace("INDEX", "9").replace("TERM", "1"))
    remove_stale_databases(tmp_path)
    assert names(tmp_path) == ["database", "db-9-1"]


@pytest.mark.parametrize(
    "text",
    [
        b"",
        b"{",
        b"[]",
        b"\xff\xfe",
        b'{"name": "db-7-1"}',
        b'{"name": "db-7-1", "index": 8, "term": 1}',
        b'{"name": "db", "index": 8, "term": 1}',
        b'{"name": "../db", "index": 0, "term": 0}',
        b'{"name": "log", "index": 0, "term": 0}',
        b'{"name": "db-7-1", "index": "7", "term": 1}',
        b'{"name": "db-7-1", "index": 7.0, "term": 1}',
        b'{"name": "db-True-1", "index": true, "term": 1}',
        b'{"name": "db--7-1", "index": -7, "term": 1}',
    ],
)
def test_invalid_pointer_file_raises_and_nothing_is_removed(tmp_path: Path, text: bytes) -> None:
    for name in ("db", "db-7-1", "db-8-1"):
        make_directory(tmp_path, name)
    (tmp_path / "database").write_bytes(text)
    with pytest.raises(InstallError, match="does not name a valid database"):
        current_database(tmp_path)
    with pytest.raises(InstallError):
        remove_stale_databases(tmp_path)
    assert names(tmp_path) == ["database", "db", "db-7-1", "db-8-1"]


def test_missing_database_is_not_replaced_by_an_empty_one(tmp_path: Path) -> None:
    make_directory(tmp_path, "db")
    remove = make_directory(tmp_path, "db-7-1")
    switch_database(tmp_path, "db-7-1", 7, 1)
    remove_database(remove)
    with pytest.raises(InstallError, match="db-7-1, which does not exist"):
        current_database(tmp_path)
    with pytest.raises(InstallError):
        remove_stale_databases(tmp_path)
    assert names(tmp_path) == ["database", "db"]


@pytest.mark.parametrize(
    ("name", "index", "term"), [("db-7-1", 7, 1), ("db-7-1", 7, 2), ("log", 0, 0), ("db", 1, 1)]
)
def test_switch_to_an_invalid_database_is_rejected(tmp_path: Path, name: str, index: int, term: int) -> None:
    make_directory(tmp_path, "db")
    with pytest.raises(InstallError):
        switch_database(tmp_path, name, index, term)
    assert names(tmp_path) == ["db"]


def test_largest_index_and_term_give_a_valid_name(tmp_path: Path) -> None:
    largest = (1 << 63) - 1
    name = database_name(largest, largest)
    make_directory(tmp_path, name)
    switch_database(tmp_path, name, largest, largest)
    assert current_database(tmp_path) == InstalledDatabase(name, largest, largest)
