"""The prunes and restores of a backup set that must change nothing."""

from contextlib import nullcontext
from unittest.mock import Mock

import pytest
from raftstorage.client.backup.stores import BackupError
from raftstorage.ops.backups import restore_targets
from raftstorage.ops.backups.backup_set import BackupSet
from raftstorage.ops.backups.cluster_restore import DatabasesRefused

from tests.support.ledger import run, run_json
from tests.unit.node.databases import Hosting, read, write

pytestmark = pytest.mark.integration


@pytest.fixture
def hosting(nodes):
    with Hosting(nodes) as hosting:
        yield hosting


@pytest.fixture
def backup(hosting, tmp_path):
    """A backup set with an empty default database, and two states of `shop`."""
    hosting.catalog.create(["shop"])
    write(hosting.database("shop"), state="saved")
    hosting.close()
    run("backup", tmp_path / "backup", "--cluster", hosting.addresses, "--all")
    return tmp_path / "backup"


def read_files(directory):
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}


def test_a_dry_run_changes_nothing_and_predicts_the_prune(hosting, backup):
    write(hosting.database("shop"), state="after the cut")
    (directory,) = backup.glob("databases/*")
    run("backup", directory, "--cluster", f"{hosting.addresses}/shop")
    before, prune = read_files(backup), ("backup", "prune", backup, "--keep", "0d")
    preview = run_json(*prune, "--dry-run")["databases"]["shop"]
    assert preview["dropped"]
    assert read_files(backup) == before
    assert run_json(*prune)["databases"]["shop"]["moments"] == preview["kept"]


def test_a_set_without_a_cut_is_neither_pruned_nor_restored(backup, tmp_path):
    for cut in backup.glob("CUT-*"):
        cut.unlink()
    before = read_files(backup)
    assert "has completed there" in run("backup", "prune", backup, "--keep", "0d", status=1)
    assert "has completed there" in run("restore", backup, "--all", "--dir", tmp_path / "new", status=1)
    assert read_files(backup) == before
    assert not (tmp_path / "new").exists()


@pytest.mark.parametrize("behaviour", [{"return_value": None}, {"side_effect": BackupError("unreadable")}])
def test_a_cut_that_cannot_be_restored_is_not_published_or_pruned_to(hosting, backup, monkeypatch, behaviour):
    before = set(backup.glob("CUT-*"))
    monkeypatch.setattr(BackupSet, "stored_point", Mock(**behaviour))
    monkeypatch.setattr(BackupSet, "prune", Mock())
    run("backup", backup, "--cluster", hosting.addresses, "--all", "--keep", "0d", status=1)
    assert set(backup.glob("CUT-*")) == before
    BackupSet.prune.assert_not_called()


def test_a_named_database_is_not_restored_into_the_default_database_of_its_name(hosting, backup):
    hosting.catalog.rename("shop", "old")
    hosting.catalog.rename("1", "shop")
    assert "default database has that name" in run(
        "restore", backup, "--all", "--cluster", hosting.addresses, status=1
    )
    assert hosting.storage().lastTransaction() == bytes(8)


def test_no_database_is_changed_if_one_has_other_data(hosting, backup):
    hosting.catalog.create(["blog"])
    run("backup", backup, "--cluster", hosting.addresses, "--all")
    hosting.catalog.drop("blog", force=True)
    write(shop := hosting.database("shop"), state="not in the backup")
    assert "it has other data" in run("restore", backup, "--all", "--cluster", hosting.addresses, status=1)
    assert [each.name for each in hosting.catalog.list().databases] == ["1", "shop"]
    assert read(shop) == {"state": "not in the backup"}


def test_an_ambiguous_name_is_not_restored(hosting, backup):
    hosting.catalog.drop("shop", force=True)
    hosting.catalog.create(["shop"])
    run("backup", backup, "--cluster", hosting.addresses, "--all")
    hosting.catalog.drop("shop", force=True)
    run("backup", backup, "--cluster", hosting.addresses, "--all")
    assert "give an id" in run("restore", backup, "--storage", "shop", "--cluster", hosting.addresses, status=2)
    assert hosting.storage().lastTransaction() == bytes(8)


def test_databases_are_not_restored_in_place_without_a_common_point(hosting, backup):
    (single,) = backup.glob("databases/*")
    shop, location = hosting.database("shop"), f"{hosting.addresses}/shop"
    first = next(iter(shop.storage.iterator())).tid.hex()
    hosting.catalog.create(["blog"])
    write(hosting.database("blog"), state="saved")
    run("backup", backup, "--cluster", hosting.addresses, "--all")
    write(shop, state="current")
    restore = "--in-place", "--yes", "--cluster", location, "--with", "blog"
    assert "not made with backup --all" in run("restore", single, *restore, status=1)
    for at, status, message in [
        (first, 1, "not in the backup at that time"),
        ("2001-01-01", 2, "the backup begins later"),
        ("2200-01-01", 2, "complete only up to"),
    ]:
        assert message in run("restore", backup, *restore, "--at", at, status=status)
    undo = "undo", shop.lastTransaction().hex(), "--cluster", location
    assert "given twice" in run(*undo, "--with", "shop", status=2)
    assert read(shop) == {"state": "current"}


def test_no_data_is_left_if_the_default_database_is_refused(backup, tmp_path, monkeypatch):
    refusal = DatabasesRefused({"1": "invalid tid"}, "")
    monkeypatch.setattr(restore_targets, "PrivateNode", lambda *_: nullcontext(Mock()))
    monkeypatch.setattr(restore_targets, "restore_databases", Mock(side_effect=refusal))
    assert "Nothing was restored" in run("restore", backup, "--all", "--dir", tmp_path / "new", status=1)
    assert not list(tmp_path.glob("*new*/*"))
