"""A commit fails at each stage of each transport. The reported outcome is correct, and no object stays locked."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest
import ZODB
from persistent.mapping import PersistentMapping
from raftstorage.client import AccessDenied, CommitOutcomeUnknown, errors
from raftstorage.client.cluster.embedded.transport import LocalReplicas
from raftstorage.client.cluster.snapshots.invalidations import InvalidationQueue
from raftstorage.client.cluster.streams.direct import DirectStream, DirectStreamPool
from raftstorage.client.cluster.streams.session import Connection
from raftstorage.client.routing.retry import Call, Send
from raftstorage.client.storage.commit import committer
from raftstorage.client.storage.commit.requests import CommitRequests
from raftstorage.proto import storage_pb2 as pb
from ZODB.utils import p64, u64, z64

from tests.unit.node.embedded.other_process import sharing

if TYPE_CHECKING:
    from raftstorage.ops.local import LocalCluster

UNSENT, LOST, RESPONSE_LOST = "request not sent", "request lost", "response lost"
#: Makes a Finish fail at a given point of one transport, and calls a function when that happens.
Break = Callable[[pytest.MonkeyPatch, str, Callable[[], None]], None]


def on_direct_stream(patch: pytest.MonkeyPatch, point: str, on_fault: Callable[[], None]) -> None:
    on_line, send_on = DirectStream.call, DirectStreamPool.send

    def lost(stream: DirectStream, request: bytes, timeout: float) -> pb.Event:
        if pb.Request.FromString(request).HasField("finish"):
            assert point == LOST or on_line(stream, request, timeout).HasField("committed")
            on_fault()
            raise ConnectionError("the line is gone") if point == LOST else TimeoutError
        return on_line(stream, request, timeout)

    def unsent(pool: DirectStreamPool, send: Send, timeout: float) -> pb.Event | None:
        if send.call.kind == "finish":
            on_fault()
            return None
        return send_on(pool, send, timeout)

    patch.setattr(*((DirectStreamPool, "send", unsent) if point == UNSENT else (DirectStream, "call", lost)))


def to_another_process(patch: pytest.MonkeyPatch, point: str, on_fault: Callable[[], None]) -> None:
    """Another process owns the directory, so the finish uses a direct stream."""
    on_direct_stream(patch, point, on_fault)


def on_the_loop(patch: pytest.MonkeyPatch, point: str, on_fault: Callable[[], None]) -> None:
    original = Connection.send

    def send(connection: Connection, call: Call, callback: Any) -> Any:
        def lost(event: pb.Event | None = None) -> None:
            on_fault()
            callback(None)

        if call.kind != "finish":
            return original(connection, call, callback)
        if point == RESPONSE_LOST:
            return original(connection, call, lost)
        connection._loop.call_soon(on_fault if point == UNSENT else lost)
        return None if point == UNSENT else lambda: False

    patch.setattr(DirectStreamPool, "send", lambda *_: None)
    patch.setattr(Connection, "send", send)


def to_the_embedded_node(patch: pytest.MonkeyPatch, point: str, on_fault: Callable[[], None]) -> None:
    original = LocalReplicas.finish

    class Lost:
        def __init__(self, waiter: Any) -> None:
            self.set_error = waiter.set_error

        def set_result(self, event: pb.Event | None) -> None:
            on_fault()
            self.set_error(ConnectionError("the node is gone"))

    def finish(replicas: LocalReplicas, identity: bytes, waiter: Any) -> None:
        if point == RESPONSE_LOST:
            original(replicas, identity, Lost(waiter))  # type: ignore[arg-type]
        elif point == LOST:
            Lost(waiter).set_result(None)
        else:
            on_fault()
            waiter.set_result(None)

    patch.setattr(LocalReplicas, "finish", finish)


def open_direct_stream(storage: Any) -> bool:
    """Return whether a direct stream to the leader is open, and otherwise start to open a stream.

    The client gives up a slow connection attempt, and makes the next attempt only after another call.
    """
    pool, leader = storage.cluster._direct, storage.cluster.table.leader()
    if leader is not None:
        pool.open_in_background(leader.address)
    return any(stream.replica is leader for stream in pool._idle.copy())


@pytest.fixture
def db_address(tmp_path: Path, shared_cluster: LocalCluster, inject: Break) -> Iterator[str]:
    directory = f"embedded:{tmp_path}/db"
    if inject is to_another_process:
        with sharing(
            directory, "from raftstorage.node.embedded import ownership; ownership.SHARED_USE_SECONDS = 600"
        ) as other:
            assert other.ask("here") == "True"
            yield directory
    else:
        yield directory if inject is to_the_embedded_node else shared_cluster.addresses


@pytest.mark.parametrize("ends", [True, False], ids=["client is rejected", "client continues"])
@pytest.mark.parametrize("point", [UNSENT, LOST, RESPONSE_LOST])
@pytest.mark.parametrize("inject", [on_direct_stream, on_the_loop, to_the_embedded_node, to_another_process])
def test_commit_is_applied_once_and_reported_correctly(
    db_address: str,  # listed first, so that the storages are closed before its teardown
    open_storage: Callable[..., Any],
    commit: Callable[..., bytes],
    wait_for: Callable[..., Any],
    inject: Break,
    point: str,
    ends: bool,
) -> None:
    storage, other = open_storage(db_address), open_storage(db_address)
    oid = storage.new_oid()
    old = commit(storage, {oid: (z64, b"old")})
    if inject in (on_direct_stream, to_another_process):
        wait_for(lambda: open_direct_stream(storage), "a direct stream to the leader")
    broken = []

    def on_fault() -> None:
        broken.append(point)
        if ends:
            storage.cluster.run_in_loop(
                lambda: storage.cluster._replicas.fail(errors.AccessDenied("this certificate is too old"))
            )

    def change() -> bytes:
        with pytest.MonkeyPatch.context() as patch:
            inject(patch, point, on_fault)
            return commit(storage, {oid: (old, b"new")})

    if not ends:
        tid = change()
    elif point == UNSENT:
        with pytest.raises(AccessDenied):
            change()
        tid = commit(other, {oid: (old, b"new")})
    else:
        with pytest.raises(CommitOutcomeUnknown, match="too old") as unknown:
            change()
        tid = other.commit_outcome(unknown.value)
    assert broken
    other.cluster.invalidations.wait_for(tid, 60)
    assert [each["tid"] for each in other.history(oid, size=9)] == [tid, old]


def test_alternating_clients_see_each_others_changes(
    shared_cluster: LocalCluster, open_storage: Callable[..., Any]
) -> None:
    """Each client learns of the other's commit on its session, and immediately of its own on a direct stream."""
    dbs = [ZODB.DB(open_storage(shared_cluster.addresses, consistency="linearizable")) for _ in range(2)]
    with dbs[0].transaction() as connection:
        connection.root()["one"] = PersistentMapping(number=0)
    serials = []
    for number in range(1, 101):
        with dbs[number % 2].transaction() as connection:
            one = connection.root()["one"]
            assert one["number"] == number - 1
            one["number"] = number
        with dbs[number % 2].transaction() as connection:
            serials.append(u64(connection.root()["one"]._p_serial or p64(0)))
    assert serials == sorted(set(serials))


class TimeLimit(BaseException):
    """An exception like those that signal handlers raise."""


@pytest.mark.parametrize(
    "where", [(CommitRequests, "send_vote"), (InvalidationQueue, "hold")], ids=["vote", "finish"]
)
def test_interrupted_commit_releases_its_locks(
    shared_cluster: LocalCluster,
    open_storage: Callable[..., Any],
    monkeypatch: pytest.MonkeyPatch,
    where: tuple[Any, str],
) -> None:
    """Otherwise other clients would wait 30 seconds for the lease to expire."""
    ours, theirs = (ZODB.DB(open_storage(shared_cluster.addresses, wait_timeout=10)) for _ in range(2))
    with ours.transaction() as connection:
        connection.root()["one"] = PersistentMapping(number=0)
    original = getattr(*where)
    monkeypatch.setattr(committer, "find_vote_reason", lambda *_, **__: "a mock of another resource")

    def interrupted(*arguments: Any, **options: Any) -> None:
        original(*arguments, **options)
        raise TimeLimit

    with monkeypatch.context() as patched, pytest.raises(TimeLimit), ours.transaction() as connection:
        connection.root()["one"]["number"] = 1
        patched.setattr(*where, interrupted)
    with theirs.transaction() as connection:
        connection.root()["one"]["number"] = 2
