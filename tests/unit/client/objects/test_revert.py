"""A revert restores one subtree and leaves everything else unchanged."""

from __future__ import annotations

from pathlib import Path

import pytest
from persistent.mapping import PersistentMapping
from raftstorage.client import Blob, Database
from raftstorage.client import open as open_database
from raftstorage.ops.cli import app
from typer.testing import CliRunner


@pytest.fixture
def db_address(tmp_path: Path) -> str:
    """A database in which `reports.may` was damaged. `then` has the last transaction before the damage."""
    db_address = f"embedded:{tmp_path}/data"
    with open_database(db_address, blob_dir=tmp_path / "blobs") as db:
        with db.transaction() as connection:
            connection.root["reports"] = PersistentMapping()
            connection.root["reports"]["may"] = PersistentMapping(
                text="good", file=Blob(b"good"), part=PersistentMapping(n=1)
            )
            connection.root["index"] = PersistentMapping(may=connection.root["reports"]["may"])
        (tmp_path / "then").write_text(db.storage.lastTransaction().hex())
        with db.transaction() as connection:
            may = connection.root["reports"]["may"]
            may["text"] = "spoilt"
            may["part"]["n"] = 2
            with may["file"].open("w") as file:
                file.write(b"spoilt")
            connection.root["other"] = "new"
    return db_address


def looks_good(db: Database) -> None:
    with db.transaction() as connection:
        may = connection.root["reports"]["may"]
        assert (may["text"], may["part"]["n"], may["file"].open().read()) == ("good", 1, b"good")
        assert connection.root["other"] == "new"
        assert connection.root["index"]["may"] is may


@pytest.mark.integration
@pytest.mark.parametrize("gone", ["changed", "deleted", "packed away"])
@pytest.mark.parametrize("path", ["reports.may", "reports"])
def test_revert_restores_one_folder(db_address: str, tmp_path: Path, gone: str, path: str) -> None:
    then = (tmp_path / "then").read_text()
    command = ["revert", path, "--at", then, "--cluster", db_address]
    if (gone, path) == ("changed", "reports"):
        command += ["--shared", "include"]  # `index` also refers to `may`
    if gone == "packed away":
        assert CliRunner().invoke(app, ["backup", f"{tmp_path}/backup", "--cluster", db_address]).exit_code == 0
        command += ["--backup", f"{tmp_path}/backup"]
    with open_database(db_address, blob_dir=tmp_path / "blobs") as db:
        if gone != "changed":
            with db.transaction() as connection:
                del connection.root["reports"]["may"], connection.root["index"]["may"]
        if gone == "packed away":
            db.pack()
    done = CliRunner().invoke(app, command)
    assert done.exit_code == 0, done.output
    with open_database(db_address, blob_dir=tmp_path / "blobs") as db:
        if gone == "changed":
            looks_good(db)
        with db.transaction() as connection:
            may = connection.root["reports"]["may"]
            assert (may["text"], may["part"]["n"], may["file"].open().read()) == ("good", 1, b"good")


@pytest.mark.integration
def test_path_that_did_not_exist_is_reported(db_address: str, tmp_path: Path) -> None:
    then = (tmp_path / "then").read_text()
    done = CliRunner().invoke(app, ["revert", "reports.june", "--at", then, "--cluster", db_address])
    assert (done.exit_code, "reports.june did not exist at that time" in done.output) == (1, True)


def test_uncommitted_change_to_a_blob_is_reverted() -> None:
    with open_database("memory:") as db:
        with db.transaction() as connection:
            connection.root["report"] = PersistentMapping(file=Blob(b"good"))
        with db.transaction() as connection, db.at(db.storage.lastTransaction()) as then:
            with connection.root["report"]["file"].open("w") as file:
                file.write(b"spoilt")
            connection.revert(then.root["report"])
        with db.transaction() as connection, connection.root["report"]["file"].open() as file:
            assert file.read() == b"good"


def test_object_behind_a_cross_database_reference_is_reverted_only_in_its_own_database() -> None:
    databases = {}
    with (
        open_database("memory:", databases=databases, database_name="main") as db,
        open_database("memory:", databases=databases, database_name="archive"),
    ):
        with db.transaction() as connection:
            connection.get_connection("archive").add(report := PersistentMapping(text="good"))
        with db.transaction() as connection:
            connection.root.report = connection.get_connection("archive").get(report._p_oid)
        with db.transaction() as connection, db.at(db.storage.lastTransaction()) as past:
            connection.root.report["text"] = "spoilt"
            with pytest.raises(ValueError, match=r"get_connection\('archive'\)"):
                connection.revert(past.root.report)
            connection.get_connection("archive").revert(past.root.report)
            assert connection.root.report["text"] == "good"


def test_revert_to_the_current_object_is_refused() -> None:
    with open_database("memory:") as db, db.transaction() as connection:
        connection.root["text"] = "new"
        with pytest.raises(ValueError, match="requires an earlier version"):
            connection.revert(connection.root())
        assert connection.root["text"] == "new"
