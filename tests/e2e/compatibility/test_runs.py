"""Runs of restored transactions, with each release that ignores them, but can lead at their feature level."""

from __future__ import annotations

from contextlib import closing

import grpc
import pytest
from raftstorage.client import ClientStorage
from raftstorage.client.cluster import Cluster
from raftstorage.client.cluster.catalog import Catalog
from raftstorage.client.storage.commit import restore
from raftstorage.proto import PREDECESSOR_LEVEL
from raftstorage.proto import storage_pb2 as pb

from tests.campaigns.upgrades.processes import MixedCluster
from tests.support.membership import SECONDS, transfer_leadership, wait_until_settled
from tests.support.released import Release, software
from tests.support.runs import MockSource, describe_copy, join, restored, tid_of
from tests.support.wire import WireSession

WITHOUT_RUNS = {"0.10.0": "eb6c4e34", "0.11.0": "1e49d9fd", "0.12.0": "aaf53f04", "0.13.0": "0902bde4"}
CURRENT = 0


@pytest.fixture(scope="module")
def mixed_cluster(tmp_path_factory):
    """One node of the current release, and one of each earlier release."""
    directory = tmp_path_factory.mktemp("mixed")
    cluster = MixedCluster(Release("current"), nodes=1 + len(WITHOUT_RUNS), directory=directory)
    cluster.releases[1:] = map(software, WITHOUT_RUNS.values())
    with cluster:
        wait_until_settled(cluster, level=PREDECESSOR_LEVEL)
        yield cluster
        for i in cluster.members:
            cluster.kill(i)


@pytest.fixture(params=range(1, 1 + len(WITHOUT_RUNS)), ids=list(WITHOUT_RUNS))
def old(request):
    return request.param


def create_database(cluster, name):
    Catalog(cluster.addresses, False, SECONDS).create([name])
    return name


def test_an_older_leader_commits_the_end_of_a_run_only_after_its_predecessor(mixed_cluster, old):
    name = create_database(mixed_cluster, f"wire{old}")
    transfer_leadership(mixed_cluster, old)
    commits = [restored(number) for number in (1, 2, 3)]
    address = mixed_cluster.addresses.split(",")[old]
    with grpc.insecure_channel(address) as channel, closing(WireSession(channel, name)) as session:
        assert not session.welcome.accepts_runs
        assert session.call(commit=join(commits)).failure.reason == pb.BUSY
        assert session.call(commit=commits[0]).committed.tid == tid_of(1)
        assert session.call(commit=join(commits[1:])).failure.reason == pb.BUSY
        assert session.call(commit=commits[1]).committed.tid == tid_of(2)
        committed = session.call(commit=join(commits[1:])).committed
        assert committed.tid == tid_of(3) and not committed.run_length


@pytest.mark.parametrize("heeds_announcement", [True, False], ids=["announced", "sent anyway"])
def test_a_copy_survives_a_failover_to_an_older_leader(
    mixed_cluster, old, tmp_path, monkeypatch, heeds_announcement
):
    name = create_database(mixed_cluster, f"copy{old}-{int(heeds_announcement)}")
    transfer_leadership(mixed_cluster, CURRENT)
    source, post, receivers = MockSource(250), Cluster.post, []

    def fail_over_after_two_runs(cluster, address, call, *rest):
        response = post(cluster, address, call, *rest)
        if call.message.run:
            receivers.append(mixed_cluster.addresses.split(",").index(address))
            if len(receivers) == 2:
                transfer_leadership(mixed_cluster, old)
        return response

    monkeypatch.setattr(Cluster, "post", fail_over_after_two_runs)
    if not heeds_announcement:  # a mock of a node that was downgraded after its handshake
        monkeypatch.setattr(restore._Sender, "_can_send_runs", lambda sender: True)
    with closing(ClientStorage(mixed_cluster.addresses, storage=name, blob_dir=tmp_path)) as target:
        target.copyTransactionsFrom(source)
        assert describe_copy(target) == source.describe()
    assert set(receivers) == ({CURRENT} if heeds_announcement else {CURRENT, old})
