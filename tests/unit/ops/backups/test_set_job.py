"""The site role of one database does not keep `backup --all` from recording cuts and pruning the others."""

from __future__ import annotations

import os
from unittest.mock import Mock

import pytest
from raftstorage.client.backup.locations import open_store
from raftstorage.client.cluster.admin import set_site_role
from raftstorage.ops.backups.backup_set import BackupSet
from raftstorage.ops.backups.set_job import BackupSetJob
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.tids import Z64, next_tid

from tests.support.in_process import SECONDS
from tests.unit.node.databases import Hosting, start_nodes, write


@pytest.mark.parametrize("state", ["fenced", "fenced from the beginning", "unreadable replica"])
def test_a_database_whose_primary_is_elsewhere_does_not_block_the_cut(tmp_path, caplog, state):
    backups = BackupSet(open_store(str(tmp_path / "backup")))
    backups.prune = mock_prune = Mock()
    with start_nodes(tmp_path / "nodes", 1) as nodes, Hosting(nodes) as hosting:
        hosting.catalog.create(["a", "b"])
        tenant, neighbour = hosting.database("a"), hosting.database("b")
        cluster, site = tenant.storage.cluster, f"backup:{tmp_path / 'other'}"
        saved = tenant.lastTransaction() if state == "fenced" else Z64
        write(tenant, number=1)
        if state == "unreadable replica":
            requests = [
                pb.Stand(stop={"takeover": os.urandom(16), "site": site}),
                pb.Stand(follow={"following": os.urandom(16), "site": site}),
                pb.Stand(reached={"whole_from": next_tid(tenant.lastTransaction())}),
            ]
        else:
            requests = [pb.Stand(stop={"takeover": os.urandom(16), "site": site, "common": saved})]
        for request in requests:
            set_site_role(cluster, request)
        with BackupSetJob(backups, hosting.addresses, SECONDS, keep=Mock()) as job:
            for number in range(2):
                write(neighbour, number=number)
                assert set(job.run().errors) == {"a"}
                points = {each.name: each.point for each in backups.resolve(None)}
                assert points == {"1": Z64, "a": saved, "b": neighbour.lastTransaction()}
            assert "lacks the latest transactions of the database a" in caplog.text
            assert {call.args[1].name for call in mock_prune.call_args_list} == {"1", "b"}
            if state != "unreadable replica":
                set_site_role(cluster, pb.Stand(open={}))
                assert not job.run().errors
                assert backups.resolve(None)[1].point == tenant.lastTransaction()
                assert not any(each.is_partial for each in backups.latest_cut().databases)
