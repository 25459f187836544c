"""How the site role or the failure of one database affects the cuts and prunes of `backup --all`."""

from __future__ import annotations

import os
import shutil
from pathlib import Path
from unittest.mock import Mock

import pytest
from raftstorage.client.backup.locations import open_store
from raftstorage.client.cluster.calls.admin import list_subscriptions, set_site_role
from raftstorage.ops.backups.backup_set import BackupSet
from raftstorage.ops.backups.set_job import BackupSetJob
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.tids import Z64, next_tid

from tests.support.in_process import SECONDS, start_nodes
from tests.support.ledger import run
from tests.unit.node.databases import Hosting, write

pytestmark = pytest.mark.integration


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
                pb.SiteRequest(fence={"takeover_id": os.urandom(16), "site": site}),
                pb.SiteRequest(follow={"replication_id": os.urandom(16), "site": site}),
                pb.SiteRequest(progress={"readable_from": next_tid(tenant.lastTransaction())}),
            ]
        else:
            requests = [pb.SiteRequest(fence={"takeover_id": os.urandom(16), "site": site, "common_tid": saved})]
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
                set_site_role(cluster, pb.SiteRequest(promote={}))
                assert not job.run().errors
                assert backups.resolve(None)[1].point == tenant.lastTransaction()
                assert not any(each.is_partial for each in backups.latest_cut().databases)


def back_up_without_cut(hosting, location):
    """Back up two new databases as a run does that is killed before its cut. Returns the directory of a."""
    hosting.catalog.create(["a", "b"])
    write(hosting.database("b"), number=1)
    write(tenant := hosting.database("a"), number=1)
    run("backup", location, "--cluster", hosting.addresses, "--all")
    tenant.pack()  # the database can no longer replace a lost segment
    for cut in location.glob("CUT-*"):
        cut.unlink()
    return location / "databases" / tenant.storage.cluster.database_id


def test_an_unreadable_first_segment_fails_only_its_database(tmp_path):
    with start_nodes(tmp_path / "nodes", 1) as nodes, Hosting(nodes) as hosting:
        (segment,) = back_up_without_cut(hosting, tmp_path / "backup").glob("segments/*")
        segment.write_bytes(bytes(20) + segment.read_bytes()[20:])
        backups = BackupSet(open_store(str(tmp_path / "backup")))
        backups.prune = mock_prune = Mock()
        with BackupSetJob(backups, hosting.addresses, SECONDS, keep=Mock()) as job:
            for number in range(2):
                write(neighbour := hosting.database("b"), number=number)
                result = job.run()
                assert result.errors.keys() == {"a"}
                assert segment.name in str(result.errors["a"])
                assert result.cut.databases[2].last == neighbour.lastTransaction()
        assert {call.args[1].name for call in mock_prune.call_args_list} == {"1", "b"}


def test_a_corrupt_backup_that_is_in_no_cut_does_not_hide_the_others(tmp_path):
    with start_nodes(tmp_path / "nodes", 1) as nodes, Hosting(nodes) as hosting:
        for manifest in back_up_without_cut(hosting, tmp_path / "backup").glob("BACKUP-*"):
            manifest.write_text("corrupt")
    assert BackupSet(open_store(str(tmp_path / "backup"))).find("b").exists
    assert "database b (" in run("backup", "list", tmp_path / "backup", status=1)


def test_cuts_resume_when_the_backup_of_a_diverged_database_is_started_again(tmp_path):
    location = tmp_path / "backup"
    with start_nodes(tmp_path / "nodes", 1) as nodes, Hosting(nodes) as hosting:
        hosting.catalog.create(["a", "b"])
        kept = hosting.database("a").lastTransaction()
        hosting.close()
        nodes.stop(1)
        shutil.copytree(tmp_path / "nodes", tmp_path / "older")
        nodes.start(1)
        write(hosting.database("a"), lost=True)
        run("backup", location, "--cluster", hosting.addresses, "--all")
        backups = BackupSet(open_store(str(location)))
        before = backups.latest_cut()
        hosting.close()
        nodes.stop(1)
        shutil.rmtree(tmp_path / "nodes")
        (tmp_path / "older").rename(tmp_path / "nodes")
        nodes.start(1)
        last = hosting.database("b").lastTransaction()
        assert "database a: " in run(
            "backup", "adopt", location, "--cluster", hosting.addresses, "--yes", status=1
        )
        output = run("backup", location, "--cluster", hosting.addresses, "--all", status=1)
        assert backups.latest_cut() == before
        Path(backups.find("a").store.name).rename(tmp_path / "diverged")
        for each in hosting.catalog.list().databases[1].subscribers:
            run("unsubscribe", each.name, "--cluster", f"{hosting.addresses}/a")
        run("backup", location, "--cluster", hosting.addresses, "--all", "--require-existing")
    assert [each.point for each in BackupSet(backups.store).resolve(None)] == [Z64, kept, last]
    assert "database a failed" in output
    assert "move its directory" in output


def test_a_database_that_takes_over_a_name_during_a_run_is_not_saved_in_its_place(tmp_path):
    backups = BackupSet(open_store(str(tmp_path / "backup")))
    with start_nodes(tmp_path / "nodes", 1) as nodes, Hosting(nodes) as hosting:
        hosting.catalog.create(["a"])
        with BackupSetJob(backups, hosting.addresses, SECONDS) as job:
            outdated = job._read_catalog()
            hosting.catalog.rename("a", "old")
            hosting.catalog.create(["a"])
            last = hosting.database("a").lastTransaction()
            job._read_catalog = Mock(side_effect=[outdated, job._read_catalog()])
            assert not job.run().errors
    assert [backups.find(name).manifest.last for name in ("old", "a")] == [Z64, last]


def test_the_cluster_learns_that_the_backup_of_one_database_has_disappeared(tmp_path):
    backups = BackupSet(open_store(str(tmp_path / "backup")))
    with start_nodes(tmp_path / "nodes", 1) as nodes, Hosting(nodes) as hosting:
        hosting.catalog.create(["a"])
        write(tenant := hosting.database("a"), number=1)
        with BackupSetJob(backups, hosting.addresses, SECONDS, stays_connected=True) as job:
            job.run()
            Path(backups.find("a").store.name).rename(tmp_path / "unmounted")
            write(tenant, number=2)
            result = job.run()
        assert (result.errors.keys(), result.cut) == ({"a"}, None)
        assert [bool(each.missing) for each in list_subscriptions(tenant.storage.cluster)] == [True]
