"""Commits that arrive through the directory's Unix socket, as those of other processes do."""

from __future__ import annotations

import errno
import os
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from typing import Any

import pytest
from raftstorage.client import ClientStorage, CommitOutcomeUnknown
from raftstorage.client.cluster.streams.direct import DirectStreamPool
from raftstorage.client.cluster.streams.session import Connection
from raftstorage.client.errors import RequestRefused
from raftstorage.client.routing.commits import CommitRequest
from raftstorage.client.routing.retry import vote_call
from raftstorage.node.embedded import node as node_module
from raftstorage.node.replica.driver import Driver
from raftstorage.node.service import invalidations
from raftstorage.node.service.invalidations import IDLE_AFTER_MESSAGES
from raftstorage.node.wal.files import SystemFiles
from raftstorage.proto import storage_pb2 as pb
from ZODB.Connection import TransactionMetaData
from ZODB.POSException import ConflictError

from tests.support.commits import commit_new
from tests.unit.node.embedded.helpers import directory

pytestmark = pytest.mark.integration


@pytest.fixture
def host(db_address: str, monkeypatch: pytest.MonkeyPatch) -> Iterator[ClientStorage]:
    """Keep the directory in this process, and write the log inline however slow the disk is."""
    monkeypatch.setattr("raftstorage.node.embedded.ownership.SHARED_USE_SECONDS", 600.0)
    monkeypatch.setattr("raftstorage.node.embedded.log_writer.MAX_INLINE_SYNC_SECONDS", 600.0)
    with closing(ClientStorage(db_address)) as storage:
        yield storage


@pytest.fixture
def connect(db_address: str, host: ClientStorage) -> Iterator[Callable[..., ClientStorage]]:
    with ExitStack() as stack:
        address = f"unix:{directory(db_address)}/socket"
        yield lambda **options: stack.enter_context(closing(ClientStorage(address, commit_timeout=3.0, **options)))


@pytest.fixture
def socket_client(connect: Callable[..., ClientStorage]) -> ClientStorage:
    return connect()


@pytest.fixture
def proposed(monkeypatch: pytest.MonkeyPatch) -> list[bytes]:
    """Record the proposals that take the regular path."""
    found: list[bytes] = []
    propose = Driver.propose_many
    monkeypatch.setattr(Driver, "propose_many", lambda self, data: found.extend(data) or propose(self, data))
    return found


def body(*written: tuple[bytes, bytes], **more: Any) -> bytes:
    """Return the body of a transaction that writes objects with these oids and serials."""
    records = [pb.NewRecord(oid=oid, base_serial=serial, data=b"new") for oid, serial in written]
    return pb.Transaction(records=records, **more).SerializeToString()


def voted(storage: ClientStorage, oid: bytes, serial: bytes, data: bytes) -> TransactionMetaData:
    meta = TransactionMetaData()
    storage.tpc_begin(meta)
    storage.store(oid, serial, data, "", meta)
    storage.tpc_vote(meta)
    return meta


def test_a_single_finish_takes_the_fast_path_and_notifies_all_clients(
    host: ClientStorage, socket_client: ClientStorage, proposed: list[bytes], wait_for: Callable[..., Any]
) -> None:
    oid = commit_new(socket_client, b"first")
    tid = socket_client.lastTransaction()
    for number in range(50):
        tid = socket_client.tpc_finish(voted(socket_client, oid, tid, b"%d" % number))
    assert len(proposed) < 10, "most commits must take the fast path"
    wait_for(
        lambda: host.lastTransaction() == socket_client.cluster.invalidations.accepted == tid,
        "both clients to receive the invalidation",
    )
    assert host.load(oid) == (b"49", tid)


@pytest.mark.parametrize("writers", [1, 2])
def test_commits_take_the_fast_path_unless_several_writers_could_share_a_sync(
    connect: Callable[..., ClientStorage], proposed: list[bytes], writers: int
) -> None:
    clients = [connect() for _ in range(writers)]
    for number in range(50):
        clients[number % writers].cluster.commits.commit(CommitRequest(os.urandom(16), body(), 60))
    assert len(proposed) < 10 if writers == 1 else len(proposed) == 50


def test_on_a_stream_the_commit_response_follows_its_invalidation(
    socket_client: ClientStorage, proposed: list[bytes], monkeypatch: pytest.MonkeyPatch
) -> None:
    receive, received, overtaken = Connection._receive, set[bytes](), []

    def noted(connection: Connection, event: pb.Event) -> None:
        if connection in socket_client.cluster._replicas.connections.values():
            received.update(each.tid for each in event.invalidations.transactions)
            if event.HasField("committed"):
                overtaken.append(event.committed.tid not in received)
        receive(connection, event)

    monkeypatch.setattr(Connection, "_receive", noted)
    monkeypatch.setattr(DirectStreamPool, "send", lambda *_: None)
    for _ in range(30):
        socket_client.cluster.commits.commit(CommitRequest(os.urandom(16), body(), 60))
    assert overtaken == [False] * 30
    assert len(proposed) < 10, "most commits must take the fast path"


def test_a_resent_commit_is_applied_once(socket_client: ClientStorage) -> None:
    """The transaction writes no object, so a conflict cannot be what stops the duplicate."""
    commit_new(socket_client, b"first")
    transaction_id = os.urandom(16)
    tid = socket_client.cluster.commits.commit(CommitRequest(transaction_id, body(), 60))
    assert socket_client.cluster.commits.commit(CommitRequest(transaction_id, body(), 60)) == tid
    _, address = socket_client.cluster.commits.vote(vote_call(transaction_id, body()))
    assert (
        socket_client.cluster.commits.commit(CommitRequest(transaction_id, body(), 60, voted_at=address))
        == tid
        == socket_client.cluster.read_point()
    )


def test_the_fast_path_rejects_what_the_regular_path_rejects(connect: Callable[..., ClientStorage]) -> None:
    socket_client, reader = connect(), connect(read_only=True)
    oid, other = commit_new(socket_client, b"first"), commit_new(socket_client, b"other")
    serial, stale = socket_client.getTid(oid), socket_client.getTid(other)
    blob = pb.NewRecord(oid=oid, base_serial=serial, data=b"x", blob=pb.Blob(upload_id=bytes(16), size=1))

    def refusal(storage: ClientStorage, transaction_id: bytes, transaction: bytes) -> int:
        try:
            return storage.cluster.commits.vote(vote_call(transaction_id, transaction))[0].vote.conflicts[0].reason
        except RequestRefused as refused:
            return refused.reason

    for storage, transaction_id, transaction, reason in (
        (socket_client, os.urandom(16), body((oid, stale)), pb.CONFLICT),
        (socket_client, os.urandom(16), body(checks=[{"oid": oid, "serial": stale}]), pb.READ_CONFLICT),
        (socket_client, os.urandom(16), body((oid, serial), (oid, serial)), pb.INVALID),
        (socket_client, os.urandom(16), b"\xff no transaction", pb.INVALID),
        (socket_client, os.urandom(16), pb.Transaction(records=[blob]).SerializeToString(), pb.NO_UPLOAD),
        (socket_client, b"short", body(), pb.INVALID),
        (reader, os.urandom(16), body(), pb.READ_ONLY),
    ):
        assert [refusal(storage, transaction_id, transaction) for _ in range(2)] == [reason] * 2


@pytest.mark.parametrize("how", ["aborts", "goes"])
def test_a_fast_path_vote_is_released(
    host: ClientStorage, socket_client: ClientStorage, how: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    oid = commit_new(socket_client, b"first")
    serial = socket_client.lastTransaction()
    meta = voted(socket_client, oid, serial, b"guest's")
    if how == "aborts":
        socket_client.tpc_abort(meta)
    else:
        socket_client.close()
    monkeypatch.setattr(host.cluster, "wait_timeout", 10.0)  # less than a lease
    assert host.tpc_finish(voted(host, oid, serial, b"host's")) > serial


def test_an_idle_client_gets_batched_invalidations_and_all_of_them_before_a_read(
    connect: Callable[..., ClientStorage], monkeypatch: pytest.MonkeyPatch, wait_for: Callable[..., Any]
) -> None:
    monkeypatch.setattr(invalidations, "BATCH_SECONDS", 600.0)
    socket_client, idle = connect(), connect(warm_start=False)  # its background request would end the batching
    oid = commit_new(socket_client, b"first")
    for _ in range(2):  # again, after the client's request
        for _ in range(2 * IDLE_AFTER_MESSAGES):
            tid = socket_client.tpc_finish(voted(socket_client, oid, socket_client.lastTransaction(), b"later"))
        wait_for(lambda: idle.cluster.barrier._catch_up.is_needed, "the idle client to be notified")
        assert idle.cluster.invalidations.accepted < tid
        assert idle.load(oid) == (b"later", tid)


def test_an_idle_client_gets_the_last_invalidations_without_a_request(
    connect: Callable[..., ClientStorage], wait_for: Callable[..., Any]
) -> None:
    socket_client, idle = connect(), connect()
    for _ in range(2 * IDLE_AFTER_MESSAGES):
        tid = socket_client.cluster.commits.commit(CommitRequest(os.urandom(16), body(), 60))
    wait_for(lambda: idle.cluster.invalidations.last == tid, "the last invalidations")


def test_a_transaction_waiting_for_a_lock_resumes(
    db_address: str, host: ClientStorage, socket_client: ClientStorage, wait_for: Callable[..., Any]
) -> None:
    oid = commit_new(socket_client, b"first")
    serial = socket_client.lastTransaction()
    meta = voted(socket_client, oid, serial, b"guest's")
    node = node_module._directories[directory(db_address).resolve()].node
    assert node is not None
    with ThreadPoolExecutor(1) as pool:
        second = pool.submit(voted, host, oid, serial, b"host's")
        wait_for(lambda: node.service()._coordinator.waiting_count, "the second vote to wait")
        socket_client.tpc_finish(meta)
        with pytest.raises(ConflictError):
            second.result(30)


def test_a_commit_with_a_failed_sync_is_not_acknowledged(
    socket_client: ClientStorage, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def fail(self: SystemFiles, descriptor: int) -> None:
        raise OSError(errno.EIO, "the sync failed")

    oid = commit_new(socket_client, b"first")
    meta = voted(socket_client, oid, socket_client.lastTransaction(), b"unsure")
    monkeypatch.setattr(SystemFiles, "sync", fail)
    with pytest.raises(CommitOutcomeUnknown):
        socket_client.tpc_finish(meta)
    assert not [record for record in caplog.records if record.name == "asyncio"]
