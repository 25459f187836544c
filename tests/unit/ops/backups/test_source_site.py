"""Backups of primary, secondary and fenced sites, and across switchovers and forced failovers."""

from __future__ import annotations

import time
from contextlib import ExitStack, closing
from dataclasses import replace
from unittest.mock import Mock

import pytest
from raftstorage.client import open as open_database
from raftstorage.client.backup.archive import Archive
from raftstorage.client.backup.locations import open_store
from raftstorage.client.backup.segment import PackEvent
from raftstorage.client.cluster import Call, Cluster
from raftstorage.client.cluster.calls.admin import list_subscriptions, unsubscribe
from raftstorage.node.service.writes.subscriptions import SubscriptionHandlers
from raftstorage.ops.backups import source_site
from raftstorage.ops.backups.source_site import SourceFenced, SourceState
from raftstorage.ops.backups.verify import verify
from raftstorage.ops.sites.promote import force_promote, new_takeover_id, switch_over
from raftstorage.ops.sites.replicator import Replicator, fence_old_primary
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.tids import tid_to_seconds

from tests.unit.ops.backups.runs import commit_blob, read_manifest, run_cli, script_follow

pytestmark = pytest.mark.integration


class Sites:
    """Site "a" is the primary. Site "b" replicates from it only when `replicate` is called."""

    def __init__(self, directory, stack):
        self.directory, self.location = directory, directory / "backup"
        self.a, self.b = (stack.enter_context(closing(Cluster(self.address(name), name=name))) for name in "ab")
        self.a.open(timeout=30.0)
        self.b.open(timeout=30.0)
        self.commit("a")
        self._follower = Replicator(self.a, self.b, "a:1")
        self._follower.begin()
        self.replicate()

    def address(self, name):
        return f"embedded:{self.directory / name}"

    def open(self, name):
        return open_database(self.address(name), blob_dir=self.directory / f"blobs-{name}")

    def commit(self, name):
        with self.open(name) as db:
            return commit_blob(db)

    def pack(self, name):
        """Make all blobs garbage, and pack without waiting for subscribers."""
        cluster = getattr(self, name)
        for each in list_subscriptions(cluster):
            unsubscribe(cluster, each.name)
        with self.open(name) as db:
            db.run(lambda connection: connection.root().clear())
            db.pack()

    def replicate(self):
        self._follower.catch_up(refresh=True)

    def switch_over(self):
        switch_over(self.a, self.b, "a:1", new_takeover_id())

    def fail_over(self):
        return force_promote(self.b, new_takeover_id())

    def back_up(self, name, status=0, *options):
        return run_cli(status, "backup", self.location, "--cluster", self.address(name), *options)

    @property
    def manifest(self):
        return read_manifest(self.location)


@pytest.fixture
def sites(tmp_path):
    with ExitStack() as stack:
        yield Sites(tmp_path, stack)


def backup_subscription(cluster):
    listed = cluster.call_leader(Call("list_subscriptions", pb.ListSubscriptions()))[0].subscriptions.subscriptions
    (found,) = (each for each in listed if "backup" in each.name)
    return found


def test_the_time_comes_from_the_leader(sites, monkeypatch):
    leader_time = int(time.time()) + 5000
    monkeypatch.setattr(SubscriptionHandlers, "_stamp", lambda _: leader_time * 1000)
    sites.back_up("a")
    assert sites.manifest.checked == leader_time


@pytest.mark.parametrize("is_idle", [True, False])
def test_a_stored_time_in_the_future_is_corrected(sites, is_idle):
    sites.back_up("a")
    Archive(open_store(str(sites.location))).publish(lambda old: replace(old, checked=time.time() + 10**8))
    if not is_idle:
        sites.commit("a")
    before = int(time.time())
    sites.back_up("a")
    assert before <= sites.manifest.checked <= time.time()


def test_a_lagging_secondary_is_only_as_current_as_its_replication(sites, monkeypatch, caplog):
    missed = sites.commit("a")
    monkeypatch.setattr(source_site, "MAX_SITE_LAG_SECONDS", 0.0)
    sites.back_up("b")
    assert "has not caught up with a:1" in caplog.text
    assert 0 < sites.manifest.complete_until < tid_to_seconds(missed)
    assert backup_subscription(sites.b).caught_up_at / 1000 < tid_to_seconds(missed)
    assert "at this secondary site" in sites.back_up("b")

    sites.replicate()
    sites.back_up("b")
    assert sites.manifest.last == missed


def test_a_secondary_behind_the_backup_continues_after_catching_up(sites):
    sites.commit("a")
    sites.back_up("a")
    assert "has not received its last transaction" in sites.back_up("b", 1)
    last = sites.commit("a")
    sites.replicate()
    sites.back_up("b")
    assert sites.manifest.last == last


def test_a_fenced_site_saves_the_common_transactions_and_fails(sites):
    sites.back_up("a")
    last = sites.commit("a")
    sites.switch_over()
    missed = sites.commit("b")
    assert "fenced" in sites.back_up("a", 1)
    assert sites.manifest.last == last
    assert "up to date" not in run_cli(0, "backup", "list", sites.location)
    assert sites.manifest.complete_until < tid_to_seconds(missed)
    assert backup_subscription(sites.a).caught_up_at / 1000 < tid_to_seconds(missed)

    sites.back_up("b")
    continued = sites.manifest
    assert "fenced" in sites.back_up("a", 1)
    assert sites.manifest == continued


def test_follow_exits_when_its_site_is_fenced(sites, monkeypatch):
    script_follow(monkeypatch, sites.switch_over, *[lambda: None] * 3)
    assert "fenced" in sites.back_up("a", 1, "--follow")


@pytest.mark.parametrize("is_packed", [False, True])
def test_a_backup_continues_after_a_switchover(sites, is_packed):
    sites.back_up("a")
    backup_id = sites.manifest.backup
    sites.switch_over()
    if is_packed:  # nothing is left of the backup's last transaction
        sites.pack("b")
    last = sites.commit("b")
    sites.back_up("b", 0, "--require-existing")
    assert (sites.manifest.backup, sites.manifest.last) == (backup_id, last)
    assert verify(Archive(open_store(str(sites.location)))) == []
    with open_database(f"backup:{sites.location}") as restored, sites.open("b") as db:
        assert restored.run(lambda each: set(each.root())) == db.run(lambda each: set(each.root()))


def test_a_backup_continues_after_switching_back_and_a_pack(sites):
    sites.switch_over()
    sites.commit("b")
    sites.back_up("b")
    switch_over(sites.b, sites.a, "b:1", new_takeover_id())
    sites.pack("a")
    last = sites.commit("a")
    sites.back_up("a")
    assert sites.manifest.last == last


def test_the_new_primary_learns_of_the_backup(sites):
    sites.back_up("a")
    sites.switch_over()
    assert [each.tid for each in list_subscriptions(sites.b)] == [sites.manifest.last]


def test_packs_on_the_new_primary_are_recorded(sites):
    """The sites number their pack events independently."""
    sites.back_up("a")
    archive = Archive(open_store(str(sites.location)))
    archive.publish(lambda old: replace(old, packs=1000))
    sites.switch_over()
    with sites.open("b") as db:
        db.run(lambda connection: connection.root().clear())
        sites.back_up("b")
        db.pack()
    sites.commit("b")
    sites.back_up("b")
    archive.reload()
    items = [item for part in archive.manifest.parts for item in archive.segment(part).read_all()]
    assert any(isinstance(item, PackEvent) and item.garbage for item in items)


@pytest.mark.parametrize("is_packed", [False, True])
def test_a_diverged_backup_is_refused_after_a_forced_failover(sites, is_packed):
    sites.commit("a")
    sites.back_up("a")
    before = sites.manifest
    sites.fail_over()
    sites.commit("b")
    if is_packed:
        sites.pack("b")
    assert "have diverged" in sites.back_up("b", 1)
    assert sites.manifest == before
    assert list_subscriptions(sites.b) == []


def test_transactions_lost_in_a_forced_failover_stay_out_of_the_backup(sites):
    sites.back_up("a")
    common = sites.manifest.last
    sites.commit("a")
    fence_old_primary(sites.a, sites.b, sites.fail_over())
    sites.back_up("a", 1)
    assert sites.manifest.last == common
    last = sites.commit("b")
    sites.back_up("b")
    assert sites.manifest.last == last


def test_an_unfenced_old_primary_cannot_take_the_backup_back(sites):
    sites.back_up("a")
    sites.fail_over()
    sites.back_up("b")
    sites.commit("a")
    assert "was promoted" in sites.back_up("a", 1)
    last = sites.commit("b")
    sites.back_up("b")
    assert sites.manifest.last == last


def test_the_advice_for_a_fenced_site_quotes_the_stored_site():
    state = Mock(role=pb.SiteRole(is_fenced=True, site="mock:1;id"))
    with pytest.raises(SourceFenced, match="--cluster 'mock:1;id'"):
        SourceState.require_unfenced(state)
