"""How applications and their retry loops see a commit whose outcome is unknown."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import raftstorage.client as rc
import transaction as transactions
from raftstorage.client import ClientStorage
from raftstorage.node.engine.databases import Databases
from raftstorage.proto import storage_pb2 as pb
from ZODB.Connection import TransactionMetaData
from ZODB.utils import z64

from tests.support.in_process import Nodes
from tests.unit.conftest import run_in_loop

OID = b"\0" * 7 + b"\1"


def short_commit_timeout(storage: ClientStorage) -> Any:
    """Return a context manager for a call that must time out. Other calls keep the storage's longer timeout."""
    return mock.patch.object(storage.cluster, "commit_timeout", 0.5)


def voted(storage: ClientStorage, serial: bytes = z64) -> TransactionMetaData:
    transaction = TransactionMetaData()
    storage.tpc_begin(transaction)
    storage.store(OID, serial, b"data", "", transaction)
    storage.tpc_vote(transaction)
    return transaction


def would_be_retried(error: Exception) -> bool:
    """Return whether retry loops and publishers, such as Zope's, would automatically retry after this error."""
    return bool(transactions.manager.manager._retryable(type(error), error))


def refuse(cluster: Any, *reasons: int) -> None:
    run_in_loop(lambda: cluster.fail_next["commit"].extend(reasons))


def left_open(cluster: Any, storage: ClientStorage) -> rc.CommitOutcomeUnknown:
    """Make a commit that succeeds without the client learning its outcome."""
    transaction = voted(storage)
    cluster.nodes[1].lose_response_to = "finish"
    refuse(cluster, *[pb.LEADERSHIP_LOST] * 100)
    with short_commit_timeout(storage), pytest.raises(rc.CommitOutcomeUnknown) as caught:
        storage.tpc_finish(transaction)
    run_in_loop(cluster.fail_next.clear)
    return caught.value


def test_unknown_outcome_is_not_retried_automatically(mock_cluster: Any, storage: ClientStorage) -> None:
    unknown = left_open(mock_cluster, storage)
    assert not would_be_retried(unknown)
    assert not isinstance(unknown, rc.ClientDisconnected), (
        "ClientDisconnected would imply that nothing was committed"
    )
    assert len(mock_cluster.records[OID]) == 1


@pytest.mark.parametrize("reason", [pb.BUSY, pb.STORAGE_FULL, pb.NOT_LEADER])
def test_outcome_stays_unknown_if_the_query_is_refused(
    mock_cluster: Any, storage: ClientStorage, reason: int
) -> None:
    unknown = left_open(mock_cluster, storage)
    refuse(mock_cluster, *[reason] * 1000)
    with short_commit_timeout(storage), pytest.raises(rc.CommitOutcomeUnknown) as caught:
        storage.commit_outcome(unknown)
    run_in_loop(mock_cluster.fail_next.clear)
    assert storage.commit_outcome(caught.value) == mock_cluster.last
    assert len(mock_cluster.records[OID]) == 1


def test_outcome_stays_unknown_if_no_node_is_reachable(mock_cluster: Any, storage: ClientStorage) -> None:
    unknown = left_open(mock_cluster, storage)
    mock_cluster.stop()
    with short_commit_timeout(storage), pytest.raises(rc.CommitOutcomeUnknown) as caught:
        storage.commit_outcome(unknown)
    assert caught.value.transaction_id == unknown.transaction_id


def test_commit_is_not_retried_if_earlier_invalidations_do_not_arrive(
    mock_cluster: Any, storage: ClientStorage
) -> None:
    for node in mock_cluster.nodes.values():
        run_in_loop(lambda node=node: setattr(node, "held", []))
    transaction = voted(storage)
    callback_tids: list[bytes] = []
    with (
        mock.patch.object(storage, "delivery_timeout", 0.2),
        pytest.raises(rc.CommitOutcomeUnknown, match="committed, but") as caught,
    ):
        storage.tpc_finish(transaction, callback_tids.append)
    assert not would_be_retried(caught.value)
    assert callback_tids == [], "connections would begin at a tid whose predecessors are missing"
    for node in mock_cluster.nodes.values():
        run_in_loop(node.release_held)
    assert storage.commit_outcome(caught.value) == mock_cluster.last
    assert len(mock_cluster.records[OID]) == 1


def test_object_database_can_query_the_outcome(mock_cluster: Any, storage: ClientStorage) -> None:
    unknown = left_open(mock_cluster, storage)
    db = rc.open(storage)
    assert db.commit_outcome(unknown) == mock_cluster.records[OID][0][0]
    assert len(mock_cluster.records[OID]) == 1


@pytest.mark.integration
@pytest.mark.parametrize("later_commits", [1, 30])
@pytest.mark.parametrize("was_committed", [False, True])
def test_a_late_query_never_reports_a_commit_as_failed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, was_committed: bool, later_commits: int
) -> None:
    monkeypatch.setattr(Databases.__init__, "__defaults__", (20,))  # the number of remembered entries
    with closing(Nodes(tmp_path, count=1)) as nodes, closing(ClientStorage(nodes.addresses)) as storage:
        last = z64
        for _ in range(30):
            last = storage.tpc_finish(voted(storage, last))
        record = pb.NewRecord(oid=OID, base_serial=last, data=b"data")
        body = pb.Transaction(records=[record], snapshot=last).SerializeToString()
        unknown = rc.CommitOutcomeUnknown("", b"i" * 16, body)
        last = tid = storage.commit_outcome(unknown) if was_committed else last
        for _ in range(later_commits):
            last = storage.tpc_finish(voted(storage, last))
        if later_commits > 20:
            with pytest.raises(rc.CommitOutcomeUnknown, match="no longer remembers") as caught:
                storage.commit_outcome(unknown)
            assert caught.value.body == body
        elif was_committed:
            assert storage.commit_outcome(unknown) == tid
        else:
            with pytest.raises(rc.ConflictError):
                storage.commit_outcome(unknown)
