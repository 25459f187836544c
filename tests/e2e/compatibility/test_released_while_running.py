"""What earlier releases left while they ran stays usable: see `tests/campaigns/upgrades/samples.py`."""

from __future__ import annotations

import json
from contextlib import closing

import pytest
import ZODB
from raftstorage.client import ClientStorage
from raftstorage.node.engine.databases import Databases
from raftstorage.node.engine.store.rocksdb import open_store
from raftstorage.node.wal import Wal
from raftstorage.ops.connect.storages import ClusterConnections
from raftstorage.ops.sites.replicator import Replicator
from ZODB.FileStorage import FileStorage

from tests.released.samples import list_contents
from tests.support.commands import ForkedCluster
from tests.support.membership import raftstorage
from tests.support.released import DATA, OLDEST, releases, unpack


def run(*arguments):
    status, _, err = raftstorage(*map(str, arguments))
    assert status == 0, err


def read_contents(addresses, blob_dir):
    with closing(ClientStorage(addresses, blob_dir=blob_dir, read_only=True)) as storage:
        return list_contents(storage)


def check_caches(cluster, caches):
    storage = ClientStorage(cluster.addresses, blob_dir=caches / "blobs", cache_path=caches / "records")
    assert storage.cache.statistics().entries
    with closing(ZODB.DB(storage)) as db, db.transaction() as connection:
        assert connection.root()["name"] == "second"
        with connection.root()["picture"].open() as picture:
            assert picture.read() == b"second" * 300_000


def check_export(export):
    """The export was made before the last pack, so it has the first state."""
    copy = f"embedded:{export / 'imported'}"
    run("import", export / "Data.fs", "--blob-dir", export / "blobs", "--cluster", copy)
    with closing(FileStorage(str(export / "Data.fs"), blob_dir=str(export / "blobs"), read_only=True)) as file:
        assert read_contents(copy, export / "cache") == list_contents(file)


def is_applied_alike(sample):
    """Return whether the sample's log gives a new database the state that its own release has stored."""
    with (
        closing(Wal.open(sample / "node-1/log", read_only=True)) as wal,
        closing(Databases(open_store(sample / "stopped-db"))) as theirs,
        closing(Databases(open_store(sample / "new-db"))) as ours,
    ):
        assert theirs.default.state.object_count > 400
        while ours.applied_index < theirs.applied_index:
            ours.apply(wal.entries(ours.applied_index + 1, theirs.applied_index + 1, 1 << 20))
        return ours.digest() == theirs.digest()


@pytest.mark.parametrize("release", releases("killed"))
def test_an_old_log_is_applied_as_its_release_applied_it(release, tmp_path):
    """A node that joins may apply the whole log, and must get the same state as the nodes that it joins."""
    assert is_applied_alike(unpack(release, "killed", tmp_path))


def test_an_old_log_is_applied_differently_without_a_gate_of_the_engine(tmp_path, monkeypatch):
    monkeypatch.setattr("raftstorage.node.engine.commits.apply.GAPS_LEVEL", 0)
    assert not is_applied_alike(unpack(OLDEST, "killed", tmp_path))


@pytest.mark.parametrize("release", releases("killed"))
def test_a_killed_node_its_clients_caches_and_its_export_open_intact(release, tmp_path):
    directory, caches, export = (unpack(release, f"killed{each}", tmp_path) for each in ("", "-caches", "-export"))
    with ForkedCluster(nodes=1, directory=directory) as cluster:
        expected = json.loads((DATA / release / "killed.json").read_text())
        assert read_contents(cluster.addresses, tmp_path / "blobs") == expected
        check_caches(cluster, caches)
    check_export(export)


@pytest.mark.parametrize("release", releases("sites"))
def test_a_secondary_site_continues_and_is_promoted(release, tmp_path):
    sites = unpack(release, "sites", tmp_path)
    with (
        ForkedCluster(nodes=1, directory=sites / "primary") as primary,
        ForkedCluster(nodes=1, directory=sites / "secondary") as secondary,
        ClusterConnections("test", 60.0, 60.0) as clusters,
    ):
        with closing(ZODB.DB(ClientStorage(primary.addresses))) as db, db.transaction() as connection:
            connection.root()["name"] = "later"
        source, target = (clusters.open_cluster(each.addresses) for each in (primary, secondary))
        replicator = Replicator(source, target, primary.addresses)
        replicator.begin()
        replicator.catch_up(refresh=True)
        expected = read_contents(primary.addresses, tmp_path / "primary-blobs")
        run("promote", "--cluster", secondary.addresses)
        assert read_contents(secondary.addresses, tmp_path / "secondary-blobs") == expected
