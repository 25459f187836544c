"""Tests of `keep-garbage`, the related hint from `import`, and `pack --dry-run`."""

from __future__ import annotations

import json
from contextlib import closing

import pytest
import transaction
import ZODB
from persistent.mapping import PersistentMapping
from raftstorage.client import Blob, ClientStorage, POSKeyError
from raftstorage.client import open as open_database
from raftstorage.ops.cli import app
from raftstorage.proto.tids import Z64
from typer.testing import CliRunner
from ZODB.FileStorage import FileStorage
from ZODB.tests.hexstorage import HexStorage

from tests.support.commits import commit

pytestmark = pytest.mark.integration


def run(*arguments, status=0):
    done = CliRunner().invoke(app, list(map(str, arguments)), catch_exceptions=False)
    assert done.exit_code == status, done.output
    return done


@pytest.fixture
def db_address(tmp_path):
    return f"embedded:{tmp_path}/data"


def add_garbage(db_address):
    with open_database(db_address) as db:
        with db.transaction() as connection:
            connection.add(garbage := PersistentMapping())
        return garbage._p_oid


def exists(db_address, oid):
    with closing(ClientStorage(db_address)) as storage:
        try:
            return bool(storage.load(oid))
        except POSKeyError:
            return False


def all_records(db_address):
    with closing(ClientStorage(db_address)) as storage:
        return storage.lastPack(), [(each.tid, record.oid) for each in storage.iterator() for record in each]


@pytest.mark.parametrize("event", ["nothing", "undo", "revert", "restore"])
def test_the_mark_lasts_until_a_pack_overrides_it(db_address, tmp_path, event):
    oid = add_garbage(db_address)
    run("keep-garbage", db_address)
    run("keep-garbage", db_address)
    (*_, (before, _), (marking, _)) = all_records(db_address)[1]
    if event == "undo":
        run("undo", marking.hex(), "--cluster", db_address)
    elif event == "revert":
        run("revert", "0x0", "--at", before.hex(), "--cluster", db_address)
    elif event == "restore":
        run("backup", tmp_path / "backup", "--cluster", db_address)
        run("restore", tmp_path / "backup", "--dir", tmp_path / "restored")
        db_address = f"embedded:{tmp_path}/restored"
    assert "unreferenced objects would be kept" in run("pack", "--days=0", db_address, "--dry-run").stdout
    run("pack", "--days=0", db_address, "--no-collect")
    run("pack", "--days=0", db_address)
    with closing(ZODB.DB(ClientStorage(db_address))) as db:
        with db.transaction() as connection:
            connection.root()["later"] = True
        db.pack()
    assert exists(db_address, oid)
    run("pack", "--days=0", db_address, "--collect")
    assert not exists(db_address, oid)
    assert json.loads(run("pack", "--days=0", db_address, "--dry-run", "--json").stdout)["collect"] is False


def test_an_empty_database_cannot_be_marked(db_address):
    ClientStorage(db_address).close()
    assert "the database is empty" in run("keep-garbage", db_address, status=1).stderr
    assert "nothing to pack" in run("pack", "--days=0", db_address, "--dry-run").stdout


@pytest.mark.parametrize("wrap", [lambda storage: storage, HexStorage])
def test_import_names_the_databases_that_are_referred_to(db_address, tmp_path, wrap):
    databases = {}
    for name in ("main", "catalog", "unused"):
        ZODB.DB(wrap(FileStorage(f"{tmp_path}/{name}.fs")), database_name=name, databases=databases)
    manager = transaction.TransactionManager()
    with closing(databases["main"].open(manager)) as connection, manager:
        connection.get_connection("catalog").add(target := PersistentMapping())
        connection.root()["reference"] = target
    for db in list(databases.values()):
        db.close()
    result = json.loads(run("import", tmp_path / "main.fs", "--cluster", db_address, "--json").stdout)
    assert result["referenced_databases"] == ["catalog"]
    assert "'catalog'" in result["notes"][-1] and "raftstorage keep-garbage" in result["notes"][-1]
    assert "keep-garbage" not in run("import", tmp_path / "catalog.fs", "--cluster", f"{db_address}2").output


@pytest.mark.parametrize("collect", ["--collect", "--no-collect"])
def test_a_dry_run_predicts_the_pack_and_changes_nothing(db_address, tmp_path, rng, collect):
    tids = []
    with open_database(db_address, blob_dir=tmp_path / "blobs") as db:
        oids = [Z64]
        for number in range(60):
            with db.transaction() as connection:
                holder, new = connection.get(rng.choice([Z64, *oids])), PersistentMapping()
                connection.add(new)
                oids.append(new._p_oid)
                holder[rng.randrange(2)] = rng.choice(
                    [new, new, connection.get(rng.choice(oids)), Blob(b"x" * number)]
                )
            if rng.random() < 0.1:
                db.undo(db.storage.lastTransaction())
                oids.pop()
            tids.append(db.storage.lastTransaction())
    for tid in (tids[20], tids[10], tids[45], tids[-1]):
        before = all_records(db_address)
        command = ["pack", db_address, "--time", tid.hex(), collect, "--json"]
        preview = json.loads(run(*command, "--dry-run").stdout)
        assert all_records(db_address) == before
        packed = json.loads(run(*command).stdout)
        for key in ("collect", "removed_records", "removed_objects", "removed_bytes", "problem"):
            assert preview[key] == packed[key], key
        assert sum(preview["garbage_classes"].values()) == packed["removed_objects"]


def test_a_dry_run_lists_classes_and_reports_unreadable_records(db_address):
    add_garbage(db_address)
    assert "  1 persistent.mapping.PersistentMapping" in run("pack", "--days=0", db_address, "--dry-run").stdout
    with closing(ClientStorage(db_address)) as storage:
        commit(storage, {Z64: (storage.load(Z64)[1], b".e encrypted")})
    assert "garbage would not be collected" in run("pack", "--days=0", db_address, "--dry-run", status=3).stdout
    run("keep-garbage", db_address)
    assert "unreferenced objects would be kept" in run("pack", "--days=0", db_address, "--dry-run").stdout
