"""Transactions that carry their blobs, when a node of 0.6.0, which would ignore the blobs, becomes the leader."""

from __future__ import annotations

import os
from contextlib import ExitStack, closing
from itertools import count
from pathlib import Path

import pytest
import transaction
import ZODB
from BTrees.Length import Length
from raftstorage.client import ClientStorage, CommitOutcomeUnknown
from raftstorage.client.cluster import Cluster
from raftstorage.client.cluster.catalog import Catalog
from raftstorage.client.routing.payload import BodyWithBlobs
from raftstorage.client.storage.commit import tpc
from ZODB.blob import Blob
from ZODB.FileStorage import FileStorage

from tests.campaigns.upgrades.processes import MixedCluster
from tests.support.membership import SECONDS, eventually, transfer_leadership, wait_until_settled
from tests.support.released import Release, software

#: The commit of 0.6.0.
WITHOUT_CARRIED_BLOBS = "386ac54f"
CURRENT, OLD = 0, 1
_numbers = count()


@pytest.fixture(scope="module")
def mixed_cluster(tmp_path_factory):
    cluster = MixedCluster(Release("current"), directory=tmp_path_factory.mktemp("mixed"))
    cluster.releases[OLD] = software(WITHOUT_CARRIED_BLOBS)
    with cluster:
        wait_until_settled(cluster, level=15)  # the highest level of 0.6.0
        yield cluster
        for i in cluster.members:
            cluster.kill(i)


class Site(ExitStack):
    """New databases in the cluster, whose leader runs the current release until `fail_over` is called."""

    def __init__(self, cluster, directory):
        super().__init__()
        self._cluster, self._directory = cluster, directory
        self._catalog = Catalog(cluster.addresses, False, SECONDS)
        self._storages = []
        self.names = [f"db{next(_numbers)}" for _ in range(2)]
        self.has_failed_over = False
        self._catalog.create(self.names)
        transfer_leadership(cluster, CURRENT)

    def open(self, name):
        blobs = self._directory / f"blobs{next(_numbers)}"
        storage = ClientStorage(f"{self._cluster.addresses}/{name}", blob_dir=blobs, consistency="linearizable")
        self._storages.append(self.enter_context(closing(storage)))
        return storage

    def fail_over(self):
        if not self.has_failed_over:
            self.has_failed_over = True
            transfer_leadership(self._cluster, OLD)

    def check(self, name, blobs):
        """Check that a database has exactly these blobs, and no upload besides."""
        assert self.has_failed_over
        storage = self.open(name)
        storage.sync()
        stored = [record for each in storage.iterator() for record in each if record.blob]
        assert sorted(Path(storage.loadBlob(each.oid, each.tid)).read_bytes() for each in stored) == sorted(blobs)

        def size():
            return next(each.bytes for each in self._catalog.list().databases if each.name == name)

        eventually(lambda: size() < sum(map(len, blobs)) + min(map(len, blobs)), "the uploads to be freed")


@pytest.fixture
def site(mixed_cluster, tmp_path):
    with Site(mixed_cluster, tmp_path) as site:
        yield site


@pytest.mark.parametrize("databases", [1, 2], ids=["alone", "joint"])
@pytest.mark.parametrize("moment", ["before the vote", "during a merge", "before the finish", "after the commit"])
def test_a_commit_survives_a_failover_to_an_older_leader(site, monkeypatch, moment, databases):
    names, manager = site.names[:databases], transaction.TransactionManager()
    blobs = [os.urandom(size) for size in (20_000, 200_000)]
    dbs = [ZODB.DB(site.open(name)) for name in names]
    connections = [db.open(manager) for db in dbs]
    counter = connections[0].root()["counter"] = Length()
    manager.commit()
    counter.change(1)
    merges = moment in ("before the vote", "during a merge")  # after a merge, the commit would carry no blobs
    if merges:
        with dbs[0].transaction() as other:
            other.root()["counter"].change(1)
    for connection in connections:
        connection.root()["blobs"] = [Blob(data) for data in blobs]

    owner, method = {
        "before the vote": (Cluster, "call_leader"),
        "during a merge": (tpc.ActiveTransaction, "_resolve"),
        "before the finish": (tpc.VotedTransaction, "finish"),
        "after the commit": (tpc.VotedTransaction, "finish"),
    }[moment]
    original, finished = getattr(owner, method), []

    def intercept(self, *args, **options):
        if method == "finish":
            finished.append(self)
        if moment != "after the commit" and (method != "call_leader" or args[0].blobs):
            site.fail_over()
        return original(self, *args, **options)

    monkeypatch.setattr(owner, method, intercept)
    manager.commit()
    assert all(isinstance(each._body, BodyWithBlobs) for each in finished)
    if moment == "after the commit":  # as if the response had been lost
        site.fail_over()
        vote = finished[0]
        unknown = CommitOutcomeUnknown("mock", vote.transaction_id, vote._body, vote.active.rollback_count)
        unknown._participants = [each._replace(voted_at="") for each in vote._joint_participants]
        assert vote.storage.commit_outcome(unknown) == vote.storage.lastTransaction()
    assert counter() == 1 + merges
    for name in names:
        site.check(name, blobs)


def test_a_copy_survives_a_failover_to_an_older_leader(site, tmp_path):
    blobs = [os.urandom(40_000) for _ in range(80)]
    source = FileStorage(str(tmp_path / "Data.fs"), blob_dir=str(tmp_path / "source"))
    with closing(ZODB.DB(source)) as db:
        for data in blobs:
            with db.transaction() as connection:
                connection.root()["blob"] = Blob(data)
        site.open(site.names[0]).copyTransactionsFrom(source, progress=lambda *_: site.fail_over())
    site.check(site.names[0], blobs)
