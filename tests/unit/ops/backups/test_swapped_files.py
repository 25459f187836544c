"""Intact files in the wrong backup. A shared key cannot detect them, because their names are unchanged."""

import os
import shutil
import time
from contextlib import nullcontext

import pytest
from raftstorage.client import open as open_database
from raftstorage.client.backup.stores import BackupError
from raftstorage.client.cluster.catalog import Catalog
from raftstorage.ops.sites.pairing import SiteCatalog

from tests.unit.ops.backups.runs import commit_blob, read_manifest, run_cli

pytestmark = pytest.mark.integration


@pytest.fixture
def addresses(nodes):
    return nodes.addresses


@pytest.fixture
def backups(addresses, tmp_path, key_file):
    """The directories of a day-old set, by database name. Only `shop` has a blob."""
    Catalog(addresses).create(["shop", "blog", "empty"])
    with open_database(f"{addresses}/shop", blob_dir=tmp_path / "blobs") as db:
        commit_blob(db)
    open_database(f"{addresses}/blog").close()
    run_cli(0, "backup", root := tmp_path / "backup", "--cluster", addresses, "--all")
    for path in root.rglob("*"):
        os.utime(path, (time.time() - 86_400 + 60 * path.name.startswith("BACKUP"),) * 2)
    return {"1": root} | {read_manifest(path).name: path for path in root.glob("databases/*")}


def test_a_database_is_not_restored_from_the_backup_of_its_sibling(backups, addresses, tmp_path):
    root = backups["1"]
    shutil.rmtree(backups["shop"])
    shutil.copytree(backups["blog"], backups["shop"])
    for command in (
        ["restore", root, "--dir", tmp_path / "new", "--storage", "shop"],
        ["restore", root, "--dir", tmp_path / "new", "--all"],
        ["backup", "verify", root],
        ["backup", "prune", root, "--keep", "0d"],
    ):
        assert "is not the backup of the database shop" in run_cli(1, *command)
    source = SiteCatalog(f"backup:{root}", nullcontext, 30.0)
    with pytest.raises(BackupError, match="is not the backup"):
        list(map(source.read_timelines, source.list_databases()))
    shutil.rmtree(backups["shop"])
    run_cli(0, "backup", root, "--cluster", addresses, "--all")
    run_cli(0, "backup", "verify", root)


def test_the_cut_of_another_set_does_not_select_an_older_state(addresses, tmp_path, key_file):
    with open_database(addresses, blob_dir=tmp_path / "blobs") as db:
        for name in ("older", "newer"):
            commit_blob(db)
            run_cli(0, "backup", tmp_path / name, "--cluster", addresses, "--all")
    shutil.copy(max(tmp_path.glob("older/CUT-*")), tmp_path / "newer")
    assert "is not the backup" in run_cli(1, "restore", tmp_path / "newer", "--all", "--dir", tmp_path / "new")


@pytest.mark.parametrize("other", ["blog", "empty"])
def test_foreign_manifests_do_not_make_a_prune_delete_the_data(backups, tmp_path, other):
    location = shutil.copytree(backups["shop"], tmp_path / "single")
    for path in backups[other].glob("BACKUP-*"):
        shutil.copy2(path, location)
    before = set(location.rglob("*"))
    run_cli(1, "backup", "prune", location, "--keep", "7d")
    assert set(location.rglob("*")) == before


def test_the_manifest_of_an_empty_database_does_not_hide_the_data(backups, tmp_path):
    shutil.copy(min(backups["empty"].glob("BACKUP-9*")), backups["shop"])
    for command in (
        ["restore", backups["shop"], "--dir", tmp_path / "new"],
        ["backup", "verify", backups["shop"]],
    ):
        assert "manifests of two different backups" in run_cli(1, *command)
