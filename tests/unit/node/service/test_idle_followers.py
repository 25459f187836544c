"""A follower whose clients are all idle applies in batches, and no request notices. The nodes are real."""

from __future__ import annotations

from contextlib import ExitStack, closing

import pytest
import ZODB
from raftstorage.client import ClientStorage
from raftstorage.client.routing.retry import Call
from raftstorage.node.engine import time_budget
from raftstorage.node.replica import apply_batching, driver
from raftstorage.node.service import invalidations
from raftstorage.ops.admin.polling import ClusterPoller
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.tids import Z64, next_tid

from tests.support.in_process import start_nodes
from tests.support.polling import wait_for

pytestmark = pytest.mark.integration


class Site:
    """Three nodes and a writer. A follower's interval never expires."""

    def __init__(self, stack, nodes):
        self.stack = stack
        self.nodes = nodes
        self.leader = nodes.wait_for_leader()
        number = min(nodes.members.keys() - {self.leader})
        self.address, self.follower = nodes.members[number], nodes.nodes[number].driver
        self.db = stack.enter_context(closing(ZODB.DB(ClientStorage(nodes.addresses))))
        self.cluster = self.db.storage.cluster

    def commit(self):
        with self.db.transaction() as connection:
            connection.root()["count"] = connection.root().get("count", 0) + 1
        index = self.nodes.nodes[self.leader].driver.commit_index
        wait_for(lambda: self.follower.commit_index >= index and not self.follower.is_disk_behind, "the entry")
        self.tid = self.db.lastTransaction()

    def has_applied(self):
        return self.nodes.call(lambda: self.follower.engine.last_tid >= self.tid)

    def commit_until_delayed(self):
        """Each transaction sends a barrier to a witness. A barrier that falls back to a follower ends a delay."""

        def is_delayed():
            self.commit()
            return self.follower.apply_batching.has_delayed_entries and not self.has_applied()

        wait_for(is_delayed, "a delay", interval=0)

    def ask(self, kind, request):
        return self.cluster.post(self.address, Call(kind, request)).wait(30)


def catch_up(site):
    return site.ask("read_barrier", pb.ReadBarrier(local=True)).read_point.last_tid == site.tid


def read_index(site):
    return site.ask("read_barrier", pb.ReadBarrier()).read_point.last_tid == site.tid


def load(site):
    request = pb.LoadBefore(oid=Z64, before=next_tid(site.tid), at_least=site.tid)
    return site.ask("load_before", request).record.serial == site.tid


def show_status(site):
    with ClusterPoller(site.address) as poller:
        replies = [each.reply for each in poller.poll(30) if each.address == site.address]
    return {each.last_tid for each in replies} == {site.tid}


def connect(site):
    site.stack.enter_context(closing(ClientStorage(site.address, consistency="snapshot")))
    return wait_for(site.has_applied, "the batch")


def wait_for_index(site):
    site.nodes.run(site.follower.wait_applied(site.follower.commit_index))
    return site.has_applied()


def fill_the_batch(site):
    first = site.tid
    for _ in range(apply_batching.MAX_DELAYED_ENTRIES):
        site.commit()
    return site.nodes.call(lambda: site.follower.engine.last_tid > first)


def lose_the_leader(site):
    site.nodes.stop(site.leader)
    return wait_for(site.has_applied, "the batch")


@pytest.fixture
def site(tmp_path, monkeypatch):
    monkeypatch.setattr(apply_batching, "BATCH_SECONDS", 3600.0)
    monkeypatch.setattr(invalidations, "BATCH_SECONDS", 3600.0)
    monkeypatch.setattr(driver, "MAX_BATCH_WAIT_SECONDS", 30.0)
    monkeypatch.setattr(invalidations, "IDLE_AFTER_MESSAGES", 2)
    with ExitStack() as stack:
        yield Site(stack, stack.enter_context(start_nodes(tmp_path, 3, election_ticks=500)))


def test_whoever_needs_the_delayed_entries_gets_them(site):
    for need in (
        catch_up,
        read_index,
        load,
        show_status,
        wait_for_index,
        fill_the_batch,
        connect,
        lose_the_leader,
    ):
        site.commit_until_delayed()
        assert need(site), need.__name__


def test_a_catch_up_waits_for_a_batch_that_takes_several_time_slices(site, monkeypatch):
    site.commit_until_delayed()
    for _ in range(5):
        site.commit()
    monkeypatch.setattr(time_budget, "SLICE_SECONDS", 0.0)  # one entry per slice
    assert catch_up(site)


def test_a_catch_up_is_answered_although_the_batch_cannot_be_applied(site, monkeypatch):
    monkeypatch.setattr(driver, "MAX_BATCH_WAIT_SECONDS", 0.01)
    site.commit_until_delayed()
    pause = site.follower.pause_applying()
    site.nodes.call(pause.__enter__)
    try:
        site.commit()
        point = site.ask("read_barrier", pb.ReadBarrier(local=True)).read_point
    finally:
        site.nodes.call(lambda: pause.__exit__(None, None, None))
    assert Z64 < point.last_tid < site.tid
