"""A retry never repeats another resource's work, and a planned handover lets open votes finish."""

import asyncio
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest
import transaction
import ZODB
from raftstorage.client import ClientStorage, ConflictError
from raftstorage.client.cluster.catalog import Catalog
from raftstorage.client.cluster.loop import shared_loop
from raftstorage.client.storage.commit.tpc import VotedTransaction
from raftstorage.client.storage.errors import CommitOutcomeUnknown
from raftstorage.node.raft.membership import Change
from raftstorage.node.replica import vote_drain
from ZODB.Connection import TransactionMetaData
from ZODB.POSException import StorageTransactionError
from ZODB.utils import z64

pytestmark = pytest.mark.integration


class MockResource:
    """A mock data manager that calls `on_vote` in its vote."""

    def __init__(self, key, on_vote=tuple, state="committed"):
        self.sortKey, self.state, self._on_vote = lambda: key, state, on_vote

    def tpc_vote(self, _):
        self._on_vote()

    def ignore(self, _):
        pass

    abort = tpc_begin = commit = tpc_finish = tpc_abort = ignore


MockQueue = type("QueueTM", (MockResource,), {"__module__": "Products.CMFCore.indexing"})


@pytest.mark.parametrize(
    ("resource", "options", "may_have_committed"),
    [
        (MockResource("1234"), {}, False),  # mail
        (MockResource("1234"), {"commit_first": False}, True),
        (MockQueue("1234"), {"commit_first": False}, False),
        (MockResource("sqlalchemy.twophase:1"), {}, False),
        (MockResource("~sqlalchemy:1"), {}, True),
        (MockResource("~sqlalchemy:1", state="no work"), {}, False),
        (MockResource("!raftstorage:"), {}, True),  # another cluster
    ],
)
@pytest.mark.parametrize("error", [ConflictError, CommitOutcomeUnknown])
def test_a_failed_finish_is_retried_only_if_nothing_else_has_committed(
    shared_nodes, monkeypatch, resource, options, may_have_committed, error
):
    def mock_finish(*_):
        raise error("injected")

    with closing(ZODB.DB(ClientStorage(shared_nodes.addresses, **options))) as db:
        connection = db.open(manager := transaction.TransactionManager())
        connection.root.order = 1
        manager.get().join(resource)
        monkeypatch.setattr(
            VotedTransaction, "finish", lambda self, _: (self.abort(expects_retry=False), mock_finish())
        )
        is_replaced = may_have_committed and error is ConflictError
        with pytest.raises(StorageTransactionError if is_replaced else error) as raised:
            manager.commit()
        manager.abort()
    text = " ".join([str(raised.value), *getattr(raised.value, "__notes__", ())])
    assert (resource.sortKey() in text) == may_have_committed


def start_handover(nodes, way):
    """Start a handover, and return its future once the leader is holding back new transactions."""
    number = nodes.wait_for_leader()
    node = nodes.nodes.pop(number) if way == "stop" else nodes.nodes[number]
    work = {
        "transfer": lambda: node.driver.transfer_leader(timeout=30),
        "stop": node.stop,
        "demote": lambda: node._members.change(Change(demote=frozenset({number}))),
    }[way]()
    future = asyncio.run_coroutine_threadsafe(work, shared_loop())
    while not nodes.call(lambda: node.driver.is_handing_over or future.done()):
        pass
    return future


@pytest.mark.nodes(count=3)
@pytest.mark.parametrize("way", ["transfer", "stop", "demote"])
def test_a_handover_waits_for_a_joint_commit_and_holds_back_a_rival(nodes, monkeypatch, way):
    monkeypatch.setattr(vote_drain, "DRAIN_TIMEOUT_SECONDS", 600)
    Catalog(nodes.addresses).create(["a", "b"])
    a, b, rival = (ClientStorage(f"{nodes.addresses}/{name}") for name in "abb")
    extension = {}
    first, second = (TransactionMetaData(extension=extension) for _ in "ab")

    def vote(storage, metadata):
        storage.tpc_begin(metadata)
        storage.store(b"\0" * 7 + b"\1", z64, b"data", "", metadata)
        storage.tpc_vote(metadata)

    with closing(a), closing(b), closing(rival), ThreadPoolExecutor(1) as pool:
        vote(a, first)
        handover = start_handover(nodes, way)
        held = pool.submit(vote, rival, TransactionMetaData())
        with pytest.raises(TimeoutError):
            held.result(0.2)
        vote(b, second)
        assert not handover.done()
        assert a.tpc_finish(first) == b.tpc_finish(second)
        handover.result(30)
        with pytest.raises(ConflictError):
            held.result(30)


@pytest.mark.nodes(count=3)
def test_a_frozen_client_delays_a_handover_only_by_the_timeout(nodes, open_storage, monkeypatch):
    monkeypatch.setattr(vote_drain, "DRAIN_TIMEOUT_SECONDS", 0.3)
    storage, metadata = open_storage(nodes.addresses), TransactionMetaData()
    storage.tpc_begin(metadata)
    storage.tpc_vote(metadata)
    began = time.monotonic()
    start_handover(nodes, "transfer").result(20)  # the vote's lease is longer
    assert time.monotonic() - began >= 0.3
    storage.tpc_finish(metadata)
