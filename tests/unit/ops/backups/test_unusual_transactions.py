"""Unusual transactions of one tenant do not keep a backup set from being restored."""

from __future__ import annotations

from contextlib import closing, nullcontext

import pytest
from raftstorage.client import ClientStorage
from raftstorage.client.backup.locations import open_store
from raftstorage.client.backup.stores import BackupError
from raftstorage.ops.backups.backup_set import BackupSet
from raftstorage.ops.backups.cluster_restore import restore_database
from raftstorage.ops.backups.private_node import PrivateNode
from raftstorage.ops.backups.restore_targets import restore_to_cluster, select_one
from raftstorage.ops.backups.set_job import BackupSetJob
from raftstorage.proto.tids import MAX_CLIENT_TID, Z64

from tests.support.commits import commit
from tests.support.in_process import SECONDS, start_nodes
from tests.support.ledger import run
from tests.unit.node.databases import Hosting

pytestmark = pytest.mark.integration


@pytest.fixture
def hosting(nodes):
    with Hosting(nodes) as hosting:
        hosting.catalog.create(["a", "b"])
        yield hosting


@pytest.fixture
def target(tmp_path):
    with start_nodes(tmp_path / "target", 1) as nodes:
        yield nodes.addresses


def back_up(hosting, directory, headers, name="a"):
    """Commit a transaction to one database for each (tid, status), and return the restore points of a backup."""
    with closing(ClientStorage(f"{hosting.addresses}/{name}")) as storage:
        for tid, status in headers:
            commit(storage, {storage.new_oid(): (Z64, b"data")}, tid=tid, status=status)
    backups = BackupSet(open_store(str(directory / "backup")))
    with BackupSetJob(backups, hosting.addresses, SECONDS) as job:
        assert not job.run().errors
    return backups.resolve(None)


def test_every_status_byte_is_restored(hosting, target, tmp_path):
    headers = [((byte + 1).to_bytes(8), bytes([byte])) for byte in range(256) if byte != ord("p")]
    restore_to_cluster(back_up(hosting, tmp_path, headers), target, SECONDS)
    with closing(ClientStorage(f"{target}/a")) as storage:
        assert [(each.tid, each.status.encode("latin-1")) for each in storage.iterator()] == headers


def test_refused_database_does_not_stop_the_restore_of_the_others(hosting, target, tmp_path):
    last = hosting.database("b").lastTransaction()
    sources = back_up(hosting, tmp_path, [(MAX_CLIENT_TID, " "), (None, " ")])
    with pytest.raises(BackupError, match=r"cannot restore a .*after the year 2999"):
        restore_to_cluster(sources, target, SECONDS)
    with closing(ClientStorage(f"{target}/b")) as storage:
        assert storage.lastTransaction() == last


def test_directory_keeps_the_other_databases_and_nothing_of_a_refused_one(hosting, tmp_path):
    last, backup = hosting.database("b").lastTransaction(), tmp_path / "backup"
    back_up(hosting, tmp_path, [(MAX_CLIENT_TID, " "), (None, " ")])
    assert "cannot restore a " in run("restore", backup, "--all", "--dir", tmp_path / "restored", status=1)
    with PrivateNode(tmp_path / "restored") as node:
        catalog = node.catalog
        assert {each.name: each.last_tid for each in catalog.list().databases} == {"1": Z64, "b": last}
        catalog.create("a")
        with node.connect("a") as target:
            earlier = select_one(str(backup), "a", MAX_CLIENT_TID.hex())
            assert restore_database(earlier, target, lambda _: nullcontext()) == MAX_CLIENT_TID


@pytest.mark.thorough
def test_no_directory_is_left_if_the_default_database_is_refused(hosting, tmp_path):
    back_up(hosting, tmp_path, [(MAX_CLIENT_TID, " "), (None, " ")], "1")
    assert "--cluster" in run("restore", tmp_path / "backup", "--all", "--dir", tmp_path / "restored", status=1)
    assert not (tmp_path / "restored").exists()
