"""Read barriers with witnesses, on real nodes."""

import itertools

from raftstorage.client import open as open_database
from raftstorage.client.routing.witnesses import WitnessedBarrier

from tests.support.polling import wait_for


def test_a_transaction_sees_the_latest_commit_without_a_heartbeat_round(shared_cluster, monkeypatch):
    witnessed, confirm_tid = [], WitnessedBarrier.confirm_tid

    def observe(barrier, point):
        if (tid := confirm_tid(barrier, point)) and point.node_id:
            witnessed.append(tid)
        return tid

    monkeypatch.setattr(WitnessedBarrier, "confirm_tid", observe)
    with open_database(shared_cluster.addresses) as writer, open_database(shared_cluster.addresses) as reader:
        numbers = itertools.count()

        def write_and_read():
            number = next(numbers)
            with writer.transaction() as connection:
                connection.root["witnessed"] = number
            witnessed.clear()
            with reader.transaction() as connection:
                assert connection.root["witnessed"] == number
            return witnessed

        # The direct streams open in the background, and are not used for some seconds after a slow response.
        wait_for(write_and_read, "a barrier that a witness confirms", interval=0)
        assert witnessed[0] == writer.storage.lastTransaction()
