"""A reader that requests pages ahead returns the same transactions, and requests no page twice."""

import random
from contextlib import closing

import pytest
from raftstorage.client import ClientStorage
from raftstorage.client.cluster import Cluster
from raftstorage.client.storage.history import transaction_reader
from raftstorage.client.storage.history.transaction_reader import TransactionReader
from ZODB.Connection import TransactionMetaData
from ZODB.utils import z64

pytestmark = pytest.mark.integration

PAGE_BYTES = 2000


@pytest.fixture(scope="module")
def history(shared_nodes, pytestconfig):
    """A storage whose transactions are smaller or larger than a page, and the tid, oid and data of each record."""
    rng, records = random.Random(pytestconfig.option.seed), []
    with closing(ClientStorage(shared_nodes.addresses)) as storage:
        for _ in range(40):
            written = [(storage.new_oid(), rng.randbytes(200)) for _ in range(rng.choice([1, 1, 3, 30]))]
            storage.tpc_begin(transaction := TransactionMetaData())
            for oid, data in written:
                storage.store(oid, z64, data, "", transaction)
            storage.tpc_vote(transaction)
            tid = storage.tpc_finish(transaction)
            records += [(tid, oid, data) for oid, data in written]
        yield storage, records


def read_records(storage):
    last = storage.lastTransaction()
    reader = TransactionReader(storage.cluster, last, on_pack="raise", reads_ahead=True)
    return [(each.tid, each.oid, each.data) for found in reader.transactions(z64, last) for each in found]


def test_every_page_that_is_requested_ahead_is_used(history, monkeypatch):
    storage, expected = history
    read, read_async, blocking, ahead = Cluster.read, Cluster.read_async, [], []
    monkeypatch.setattr(transaction_reader, "PAGE_BYTES", PAGE_BYTES)
    monkeypatch.setattr(Cluster, "read", lambda *a: blocking.append(a[1].message) or read(*a))
    monkeypatch.setattr(Cluster, "read_async", lambda *a, **k: ahead.append(a[1].message) or read_async(*a, **k))
    assert read_records(storage) == expected
    assert ahead and not any(request in blocking for request in ahead)
    assert all(request.position for request in blocking[1:]), "only the rest of a large transaction is awaited"


def test_a_page_whose_early_request_has_failed_is_requested_again(history, monkeypatch):
    storage, expected = history
    monkeypatch.setattr(transaction_reader, "PAGE_BYTES", PAGE_BYTES)
    monkeypatch.setattr(Cluster, "read_async", lambda cluster, call, tid, callback, yields: callback(None))
    assert read_records(storage) == expected
