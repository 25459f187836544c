"""Read barriers with witnesses, on real nodes."""

import pytest
from raftstorage.client import open as open_database
from raftstorage.client.routing.witnesses import WitnessedBarrier


def test_a_transaction_sees_the_latest_commit_without_a_heartbeat_round(shared_cluster, monkeypatch):
    witnessed, confirm_tid = [], WitnessedBarrier.confirm_tid

    def observe(barrier, point):
        if (tid := confirm_tid(barrier, point)) and point.node_id:
            witnessed.append(tid)
        return tid

    monkeypatch.setattr(WitnessedBarrier, "confirm_tid", observe)
    with open_database(shared_cluster.addresses) as writer, open_database(shared_cluster.addresses) as reader:
        for number in range(1000):  # the direct streams open in the background
            with writer.transaction() as connection:
                connection.root["witnessed"] = number
            witnessed.clear()
            with reader.transaction() as connection:
                assert connection.root["witnessed"] == number
            if witnessed:
                assert witnessed[0] == writer.storage.lastTransaction()
                return
    pytest.fail("no barrier was confirmed by a witness")
