"""A copy sends runs where the leader accepts them, and finds each transaction's outcome if a run fails."""

from contextlib import closing
from functools import partial
from itertools import count

import pytest
from raftstorage.client import ClientStorage
from raftstorage.client.cluster import Cluster
from raftstorage.client.cluster.catalog import Catalog
from raftstorage.client.cluster.loop import Waiter
from raftstorage.client.routing.retry import commit_call
from raftstorage.client.storage.commit import restore
from raftstorage.client.storage.commit.runs import count_run_length
from raftstorage.client.zodb import POSException
from raftstorage.node.service.writes import runs
from raftstorage.node.service.writes.handlers import WriteHandlers
from raftstorage.proto import MAX_PART_BYTES, MAX_PART_OBJECTS, MAX_RUN_TRANSACTIONS
from raftstorage.proto import storage_pb2 as pb
from ZODB.utils import p64

from tests.support.in_process import SECONDS
from tests.support.run_requests import list_commits
from tests.support.runs import MockSource, describe_copy, tid_of

pytestmark = pytest.mark.integration

TRANSACTIONS = 200
_numbers = count()


@pytest.fixture
def catalog(shared_nodes):
    return Catalog(shared_nodes.addresses, False, SECONDS)


@pytest.fixture
def name(catalog):
    """The name of a new database."""
    catalog.create([name := f"db{next(_numbers)}"])
    return name


@pytest.fixture
def open_target(shared_nodes, name, tmp_path):
    return lambda: closing(ClientStorage(shared_nodes.addresses, storage=name, blob_dir=tmp_path))


@pytest.fixture
def run_lengths(monkeypatch):
    """The number of transactions in each commit request so far."""
    lengths, post = [], Cluster.post

    def record_length(cluster, address, call, *rest):
        lengths.append(len(list_commits(call.message)))
        return post(cluster, address, call, *rest)

    monkeypatch.setattr(Cluster, "post", record_length)
    return lengths


@pytest.fixture
def mock_begin(monkeypatch):
    """Sets a mock of the leader's handler. Request this before the database, whose service binds its handlers."""
    begin, mocks = WriteHandlers.begin, []
    monkeypatch.setattr(WriteHandlers, "begin", lambda self, *rest: mocks[0](partial(begin, self), *rest))
    return mocks.append


def copy_and_check(open_target, source=None, **options):
    source = source or MockSource(TRANSACTIONS)
    with open_target() as target:
        target.copyTransactionsFrom(source, **options)
        assert describe_copy(target) == source.describe()


def test_a_copy_sends_each_transaction_once_and_most_in_full_runs(open_target, run_lengths):
    done = []
    copy_and_check(open_target, progress=lambda transactions, _: done.append(transactions))
    assert sum(run_lengths) == TRANSACTIONS and done == list(range(1, TRANSACTIONS + 1))
    assert run_lengths.count(MAX_RUN_TRANSACTIONS) >= TRANSACTIONS // MAX_RUN_TRANSACTIONS - 1


def test_a_repeated_copy_sends_runs_only_for_new_transactions(open_target, run_lengths):
    copy_and_check(open_target, MockSource(TRANSACTIONS // 2))
    run_lengths.clear()
    copy_and_check(open_target)
    assert sum(run_lengths) == TRANSACTIONS and max(run_lengths) > 1
    assert set(run_lengths[: TRANSACTIONS // 2]) == {1}


def test_a_database_with_a_quota_gets_no_run(open_target, catalog, name, run_lengths):
    catalog.set_quota(name, 1 << 30)
    copy_and_check(open_target)
    assert run_lengths == [1] * TRANSACTIONS


def test_a_quota_that_is_set_during_a_copy_ends_the_runs(open_target, catalog, name, run_lengths):
    copy_and_check(open_target, progress=lambda done, _: done == 1 and catalog.set_quota(name, 1 << 30))
    assert max(run_lengths) > 1 and run_lengths[1 - TRANSACTIONS :] == [1] * (TRANSACTIONS - 1)


def test_a_leader_that_refuses_every_run_gets_a_complete_copy(open_target, monkeypatch):
    monkeypatch.setattr(runs, "MAX_RUN_TRANSACTIONS", 0)
    copy_and_check(open_target)


def test_an_error_names_its_transaction_inside_a_run_and_the_copy_resumes(open_target, run_lengths):
    source = MockSource(TRANSACTIONS)
    source.history[44].oid = b"short"
    source.blob_of = lambda record: None if record.oid == b"short" else MockSource.blob_of(source, record)
    with open_target() as target:
        with pytest.raises(POSException.StorageError, match=f"transaction {tid_of(45).hex()}: oid must have 8"):
            target.copyTransactionsFrom(source)
        assert max(run_lengths) > 1
        assert describe_copy(target) == source.describe()[:44]
    source.history[44].oid = p64(45)
    copy_and_check(open_target, source)


def test_a_lost_response_to_a_run_commits_nothing_twice(open_target, monkeypatch):
    post, lost = Cluster.post, []

    def lose_first_run(cluster, address, call, *rest):
        response = post(cluster, address, call, *rest)
        if call.message.run and not lost:
            lost.append(response.wait(SECONDS).committed.run_length)
            (response := Waiter()).set_result(None)
        return response

    monkeypatch.setattr(Cluster, "post", lose_first_run)
    copy_and_check(open_target)
    assert lost == [MAX_RUN_TRANSACTIONS]


def test_a_response_for_only_the_last_transaction_of_a_run_does_not_confirm_the_others(mock_begin, open_target):
    """A mock of a leader responds to the first run as it does to a duplicate, but has committed nothing."""
    answered = []

    def confirm_last_only(begin, request, responder):
        if request.run and not answered:
            answered.append(tid := pb.Transaction.FromString(request.transaction).tid)
            responder(pb.Event(committed=pb.Committed(tid=tid)))
        else:
            begin(request, responder)

    mock_begin(confirm_last_only)
    copy_and_check(open_target)
    assert answered


def test_a_commit_without_a_confirmation_proves_nothing_about_its_run(mock_begin, open_target):
    """A mock of a leader ignores a run, but finds the tid of the last transaction's predecessor."""
    other = MockSource(2)
    other.history[1].data = b"another record"

    def ignore_run(begin, request, responder):
        request.ClearField("run")
        begin(request, responder)

    mock_begin(ignore_run)
    refusal = pytest.raises(POSException.StorageError, match=f"transaction {tid_of(2).hex()}: tid .* not greater")
    with open_target() as target, open_target() as other_client, refusal:
        target.copyTransactionsFrom(MockSource(3), progress=lambda *_: other_client.copyTransactionsFrom(other))


def test_a_secondary_site_sends_no_run(open_target, run_lengths, monkeypatch):
    prepare = restore._prepare  # a mock of the site role: the transactions do not name the replication
    monkeypatch.setattr(restore, "_prepare", lambda *given: prepare(*given[:3], b"", given[4]))
    with open_target() as target:
        restore.restore_all(target.cluster, MockSource(9), None, SECONDS, replication_id=bytes(16))
    assert run_lengths == [1] * 9


@pytest.mark.parametrize(
    ("size", "records", "expected"),
    [
        (100, 1, MAX_RUN_TRANSACTIONS),
        (MAX_PART_BYTES // 4, 1, 3),
        (MAX_PART_BYTES, 1, 1),
        (100, MAX_PART_OBJECTS // 4, 4),
        (100, MAX_PART_OBJECTS + 1, 1),
    ],
)
def test_a_run_keeps_within_the_limits_of_the_leader(size, records, expected):
    assert count_run_length([(commit_call(bytes(16), bytes(size)), records)] * 100) == expected
