"""A storage stops avoiding a late replica that has recovered. The nodes are mocks."""

from __future__ import annotations

import pytest
from raftstorage.client.routing import lateness

from tests.unit.conftest import run_in_loop, tid_of


@pytest.mark.parametrize("recovery", ["resumes", "restarts"])
def test_a_replica_does_not_stay_late(mock_cluster, storage, registry, wait_for, monkeypatch, recovery):
    monkeypatch.setattr(lateness, "RECENT_SECONDS", 0.1)
    monkeypatch.setattr(lateness, "RECHECK_SECONDS", 0.1)
    oid, node = tid_of(1), mock_cluster.nodes[2]
    replica, tid = storage.cluster.table.replicas[node.address], mock_cluster.commit_elsewhere(oid)

    def is_late_after_read() -> bool:
        storage.loadSerial(oid, tid)
        return replica.is_late

    run_in_loop(node.reads.clear)
    wait_for(is_late_after_read, "the replica to become late")
    if recovery == "restarts":  # the ping is lost with the connection
        mock_cluster.stop(2)
        wait_for(lambda: not replica.connected, "the loss of the connection")
        mock_cluster.restart(2)
    run_in_loop(node.reads.set)
    wait_for(lambda: replica.connected and not is_late_after_read(), "the replica to recover")
    labels = {"storage": "test", "address": node.address}
    assert registry.get_sample_value("raftstorage_client_late_replicas_total", labels) >= 1
