"""The checks of a history after the handshake: the leader's at each vote, and the client's on each stream.

A mock stands in for the diverged node: the tests put its transaction into the client's invalidations.
"""

import asyncio
import random
from contextlib import closing
from functools import partial
from unittest.mock import Mock

import pytest
import transaction
import ZODB
from persistent.list import PersistentList
from prometheus_client import CollectorRegistry
from raftstorage.client import open as open_objects
from raftstorage.client.cluster.metrics import Metrics
from raftstorage.client.cluster.snapshots.invalidations import InvalidationQueue
from raftstorage.client.cluster.streams.replicas import Environment, Replicas
from raftstorage.client.errors import ClusterRolledBack
from raftstorage.client.routing import reads
from raftstorage.client.routing.handshake import Reconnect
from raftstorage.client.routing.retry import Response
from raftstorage.proto import MAX_PART_BYTES
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.tids import next_tid
from ZODB.MappingStorage import MappingStorage
from ZODB.POSException import ConflictError
from ZODB.utils import p64

from tests.unit.node.databases import Hosting, write

# ---- the leader's check ------------------------------------------------------------------------------------


def prepare_small(hosting, storage, value=1):
    return partial(write, hosting.enter_context(closing(ZODB.DB(storage))), value=value)


def prepare_parts(hosting, storage):
    return prepare_small(hosting, storage, [PersistentList([bytes(MAX_PART_BYTES // 2)]) for _ in range(3)])


def prepare_single_request(hosting, storage):
    return partial(write, hosting.enter_context(closing(open_objects(storage))), value=1)


def prepare_joint(hosting, storage):
    hosting.catalog.create(["other"])
    databases = {}
    db = ZODB.DB(hosting.storage("other"), database_name="other", databases=databases)
    ZODB.DB(storage, database_name="checked", databases=databases)

    def commit():
        with db.transaction() as connection:
            connection.root()["value"] = connection.get_connection("checked").root()["value"] = 1

    return commit


def prepare_undo(hosting, storage):
    db = hosting.enter_context(closing(ZODB.DB(storage)))
    write(db, value=1)
    last = db.undoLog(0, 1)[0]["id"]

    def commit():
        with transaction.TransactionManager() as current:
            db.undo(last, current)

    return commit


def prepare_copy(hosting, storage):
    ZODB.DB(storage)
    return partial(storage.copyTransactionsFrom, ZODB.DB(MappingStorage()).storage)


@pytest.mark.integration
@pytest.mark.parametrize("evidence", ["tid", "epoch"])
@pytest.mark.parametrize(
    "prepare", [prepare_small, prepare_parts, prepare_single_request, prepare_joint, prepare_undo, prepare_copy]
)
def test_no_way_to_commit_builds_on_a_discarded_transaction(nodes, prepare, evidence):
    with Hosting(nodes) as hosting:
        storage = hosting.storage()
        commit, cluster, engine = prepare(hosting, storage), storage.cluster, nodes.nodes[1].driver.engine
        last, run, leader_address, pending = cluster.read_point(), cluster._run, cluster.leader_address, [evidence]

        def take_discarded_transaction():
            """Do so once, at the last moment, because loads would wait for a node that has the transaction."""
            if pending == ["tid"]:
                cluster.invalidations.accepted = next_tid(last)
            elif pending:
                cluster._replicas._seen_epoch = last, b"diverged"
            pending.clear()

        def run_after_taking(name, *arguments):
            if name in ("vote", "commit"):
                take_discarded_transaction()
            return run(name, *arguments)

        cluster._run = run_after_taking
        cluster.leader_address = lambda: take_discarded_transaction() or leader_address()  # for a copy
        with pytest.raises((ConflictError, ClusterRolledBack), match="rolled back"):
            commit()
        assert engine.last_tid == last


# ---- the client's checks -----------------------------------------------------------------------------------


@pytest.fixture
def client():
    """A client at tid 20 of the epoch "ours", and its mock connection, whose stream is at tid 10."""
    with closing(asyncio.new_event_loop()) as loop:
        queue = InvalidationQueue()
        replicas = Replicas(
            [], Environment(loop, random.Random(0)), queue, Metrics("test", CollectorRegistry()), client_id=""
        )
        replicas.resume(p64(10), "")
        source, checked = (Mock(replica=replicas.table.add(each), partial_oids=[]) for each in ("a:1", "b:1"))
        source.replica.stream_tid = checked.replica.stream_tid = p64(10)
        replicas.on_event(source, invalidations([20], b"ours", 5))
        yield replicas, checked, queue


def invalidations(tids, epoch=b"", start=None):
    message = pb.Invalidations(transactions=[{"tid": p64(each)} for each in tids], epoch=epoch)
    message.epoch_start = b"" if start is None else p64(start)
    return pb.Event(invalidations=message)


@pytest.mark.parametrize(
    ("tids", "epoch", "start", "is_accepted"),
    [
        pytest.param([15], b"other", 10, True, id="still behind"),
        pytest.param([15, 20, 30], b"ours", 5, True, id="the same history"),
        pytest.param([20, 30], b"next", 20, True, id="a failover in the batch"),
        pytest.param([20, 30], b"next", None, True, id="the same from an older node"),
        pytest.param([20], b"", None, True, id="no epochs"),
        pytest.param([30], b"", None, False, id="skipped at the start"),
        pytest.param([15, 30], b"ours", 5, False, id="skipped in the batch"),
        pytest.param([20], b"other", None, False, id="an equal tid"),
        pytest.param([20, 30], b"other", 10, False, id="an equal tid in the batch"),
    ],
)
def test_a_stream_must_have_the_clients_last_transaction(client, tids, epoch, start, is_accepted):
    replicas, connection, queue = client
    if is_accepted:
        replicas.on_event(connection, invalidations(tids, epoch, start))
    else:
        with pytest.raises(Reconnect, match="lacks a transaction"):
            replicas.on_event(connection, invalidations(tids, epoch, start))
    assert queue.latest == p64(max(20, *tids) if is_accepted else 20)


def test_an_epoch_beyond_the_first_tid_is_forgotten(client):
    """No handshake would carry that epoch, so the streams would be refused again and again."""
    replicas, connection, queue = client
    replicas.begin(p64(10))
    replicas.on_event(connection, invalidations([30], b"other", 10))
    assert queue.latest == p64(30)


@pytest.mark.parametrize("tids", [[25], [20, 30]], ids=["the stream's last", "its own commit"])
def test_after_a_commit_a_stream_must_have_both_last_transactions(client, tids):
    replicas, connection, queue = client
    queue.last = p64(25)  # the response to a commit has overtaken the streams
    with pytest.raises(Reconnect):
        replicas.on_event(connection, invalidations(tids))


@pytest.mark.parametrize(("serial", "is_accepted"), [(10, True), (15, False)])
def test_a_lagging_replica_cannot_serve_a_revision_that_the_client_knows_not_to_exist(client, serial, is_accepted):
    replicas, connection, _ = client
    connection.replica.connected, connection.replica.applied_tid = True, p64(15)
    request = pb.LoadBefore(oid=p64(1), before=p64(21), at_least=p64(20))
    flow = reads.load_flow(replicas.context, request, 10.0, lambda oid, as_of: p64(10))
    send = next(flow).send
    try:
        flow.send(Response(send.address, pb.Event(record={"serial": p64(serial)}), send.attempt))
    except StopIteration:
        assert is_accepted
    else:
        assert not is_accepted


@pytest.mark.parametrize("checks_last_seen", [False, True])
def test_only_an_older_node_repeats_its_handshake_for_an_unconfirmed_transaction(client, checks_last_seen):
    replicas, connection, _ = client
    other = replicas.connections["a:1"] = Mock(checks_last_seen=checks_last_seen)
    connection.replica.report = connection.replica.report._replace(is_unconfirmed=True)
    replicas.on_event(connection, invalidations([20, 30]))
    assert other.discard_session.called is not checks_last_seen


@pytest.mark.parametrize("was_connected", [False, True])
def test_a_failed_redial_is_no_lost_connection(client, was_connected):
    replicas, connection, _ = client
    replicas._metrics = metrics = Mock()
    connection.was_connected = was_connected
    replicas.on_disconnected(connection, OSError())
    assert metrics.disconnects.inc.called is was_connected
