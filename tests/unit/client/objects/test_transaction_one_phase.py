"""A commit that involves only one database takes one round trip to the leader."""

from __future__ import annotations

from typing import Any

import pytest
import transaction
from raftstorage.client import ClientStorage, ConflictError
from raftstorage.client import open as open_database

from tests.unit.client.objects.sample_classes import Car, Counter, OtherDataManager


def count_round_trips(cluster: Any) -> dict[str, int]:
    served = [node.served for node in cluster.nodes.values()]
    return {kind: sum(each[kind] for each in served) for kind in ("commit", "vote", "finish")}


def test_commits_and_conflicts(mock_cluster: Any, storage: ClientStorage) -> None:
    db = open_database(storage)
    with db.transaction() as connection:
        connection.root["car"], connection.root["counter"] = Car("one"), Counter()
    # The first commit created the root.
    assert count_round_trips(mock_cluster) == {"commit": 2, "vote": 0, "finish": 0}

    one, two = (db.connect(transaction.TransactionManager()) for _ in range(2))
    one.root["counter"].count += 1
    two.root["counter"].count += 2
    one.transaction_manager.commit()
    # the commit is rejected, then the client resolves the conflict and sends a vote
    two.transaction_manager.commit()
    assert two.root["counter"].count == 3
    assert count_round_trips(mock_cluster) == {"commit": 4, "vote": 2, "finish": 1}

    one.sync()
    one.root["car"].name, two.root["car"].name = "a", "b"
    one.transaction_manager.commit()
    with pytest.raises(ConflictError, match=r"sample_classes\.Car"):
        two.transaction_manager.commit()
    two.transaction_manager.abort()
    assert two.root["car"].name == "a"
    assert mock_cluster.votes == {}

    def rename(connection: Any) -> str:
        connection.root["car"].name += "c"
        if connection.root["car"].name == "ac":
            one.root["car"].name = "x"
            one.transaction_manager.commit()
        return str(connection.root["car"].name)

    assert db.run(rename) == "xc"


def test_several_participants_vote_first(mock_cluster: Any, storage: ClientStorage) -> None:
    db = open_database(storage)
    manager = transaction.TransactionManager()
    one, two = db.connect(manager), db.connect(manager)
    one.root["a"] = 1
    before = count_round_trips(mock_cluster)
    manager.commit()
    assert count_round_trips(mock_cluster) == {**before, "commit": before["commit"] + 1}
    two.root["b"] = 2
    manager.get().join(OtherDataManager())
    manager.commit()
    assert count_round_trips(mock_cluster) == {"commit": before["commit"] + 1, "vote": 1, "finish": 1}
