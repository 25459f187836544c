"""A new cluster has the previous release's features as soon as it has a leader."""

from __future__ import annotations

from contextlib import closing

import ZODB
from raftstorage.client import ClientStorage
from raftstorage.node.versions import FEATURE_LEVEL
from raftstorage.proto import BASE_LEVEL
from ZODB.blob import Blob

from tests.support.commands import ForkedCluster
from tests.support.membership import eventually, raftstorage


def test_only_the_newest_level_waits_for_a_node_that_has_never_started(disk_directory):
    with closing(ForkedCluster(nodes=3, directory=disk_directory / "cluster")) as cluster:
        cluster.start(0)
        cluster.start(1)
        storage = ClientStorage(cluster.addresses, blob_dir=disk_directory / "blobs")
        with closing(ZODB.DB(storage)) as db, db.transaction() as connection:
            connection.root()["picture"] = Blob(b"a picture")
        for command in (["pack", "--days", "0"], ["database", "create", "shop"]):
            status, _, err = raftstorage(*command, "--cluster", cluster.addresses)
            assert status == 0, err
        assert cluster.status(cluster.leader(60)).level == BASE_LEVEL

        cluster.start(2)
        eventually(lambda: cluster.status(2).level == FEATURE_LEVEL, "the newest feature level")
