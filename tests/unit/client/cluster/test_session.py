"""Detection of connections that die silently, as when a proxy keeps them open but stops forwarding."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import closing
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
from grpc import StatusCode
from grpc.aio import AioRpcError, Metadata
from raftstorage.client import ClientStorage
from raftstorage.client.cluster.loop import run_in_loop
from raftstorage.client.cluster.streams import dialer, session
from raftstorage.client.routing.retry import Call
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.transport import dialing
from ZODB.utils import maxtid

from tests.support.proxy import Proxy


@pytest.fixture
def proxy(mock_cluster: Any) -> Iterator[Proxy]:
    """A proxy in front of the only node. Clients do not learn the node's real address."""
    node = mock_cluster.nodes[1]
    found = Proxy(node.address)
    mock_cluster.call_loop([found.start()])
    for each in mock_cluster.nodes.values():
        each.address = found.address
    yield found
    mock_cluster.call_loop([found.stop()])


@pytest.fixture(autouse=True)
def quick(monkeypatch: pytest.MonkeyPatch) -> None:
    """Detect silence quickly, but never reconnect because of silence alone."""
    monkeypatch.setattr(session, "PROBE_AFTER_SECONDS", 0.1)
    monkeypatch.setattr(session, "SUSPECT_AFTER_SECONDS", 0.1)
    monkeypatch.setattr(session, "RESET_AFTER_SECONDS", 1000.0)
    monkeypatch.setattr(session, "RESET_NEEDED_AFTER_SECONDS", 1000.0)


def test_all_storages_of_a_process_leave_a_dead_connection(
    mock_cluster: Any, proxy: Proxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The storages reconnect immediately, because the node responds on a new connection."""
    monkeypatch.setattr(dialing, "ATTEMPT_DELAY_SECONDS", 60.0)  # a slow handshake must not add a connection
    mock_cluster.commit_elsewhere(bytes(8))
    storages = [ClientStorage(proxy.address, wait_timeout=30.0, cache_size=0) for _ in range(2)]
    assert proxy.connections == 2, "each storage must have its own connection"
    run_in_loop(proxy.stall)
    for storage in storages:
        assert storage.load(bytes(8))[0] == b"elsewhere"
    for storage in storages:
        storage.close()


@pytest.mark.parametrize(
    ("moved", "suspect"),
    [
        ([(9, 0), (20, 0), (30, 0), (40, 0)], False),  # a large response is arriving
        ([(9, 5), (9, 50), (9, 70), (9, 90)], False),  # a blob is being sent
        ([(9, 5), (9, 5), (9, 0), (9, 0)], True),
    ],
)
def test_slow_transfer_counts_as_activity(
    mock_cluster: Any, storage: Any, moved: list[tuple[int, int]], suspect: bool
) -> None:
    def run_check() -> bool:
        each = next(each for each in storage.cluster._replicas.connections.values() if each.replica.connected)
        each._grpc_call = SimpleNamespace(
            transfer_progress=iter(moved).__next__, is_send_stalled=bool, is_writable=False
        )
        now = each._loop.time()
        for number in range(len(moved)):
            each.check(now + 20.0 * (number + 1))
        each._grpc_call = None
        return bool(each.replica.suspect)

    assert run_in_loop(run_check) is suspect


@pytest.mark.parametrize(("is_stalled", "suspect"), [(False, False), (True, True)])
def test_arriving_data_does_not_hide_that_sent_data_is_lost(storage: Any, is_stalled: bool, suspect: bool) -> None:
    def run_check() -> bool:
        each = next(each for each in storage.cluster._replicas.connections.values() if each.replica.connected)
        mock_call = SimpleNamespace(transfer_progress=lambda: (0, 0), is_send_stalled=lambda: is_stalled)
        mock_call.is_writable, each._grpc_call = False, mock_call
        for seconds in (0.0, 1.0):
            each.check(each._loop.time() + seconds)
            each._on_batch(pb.EventBatch())
        each._grpc_call = None
        return bool(each.replica.suspect)

    assert run_in_loop(run_check) is suspect


@pytest.mark.parametrize(("stall", "suspect"), [(0.0, True), (30.0, False)])
def test_the_clients_own_stall_is_not_silence(storage: Any, stall: float, suspect: bool) -> None:
    replicas = storage.cluster._replicas

    def run_check() -> bool:
        each, now = (
            next(each for each in replicas.connections.values() if each.replica.connected),
            replicas._loop.time(),
        )
        each._probe_sent, replicas._checked_at = now - 30, now - 0.5 - stall
        replicas._checker.cancel()
        replicas._check()
        return bool(each.replica.suspect)

    assert run_in_loop(run_check) is suspect


def test_blocked_direct_stream_triggers_a_probe(mock_cluster: Any, storage: Any) -> None:
    """The probe lets the session, which may be idle, detect that the connections are dead."""

    def run_check(awaited: bool) -> bool:
        each = next(each for each in storage.cluster._replicas.connections.values() if each.replica.connected)
        each.replica.has_direct_waiter = awaited
        each.check(each._last_received + 1.0)
        return each._probe_sent is not None

    assert not run_in_loop(lambda: run_check(awaited=False))
    assert run_in_loop(lambda: run_check(awaited=True))


def test_a_node_that_stalls_keeps_its_connections(
    mock_cluster: Any, storage: Any, wait_for: Callable[..., Any]
) -> None:
    mock_cluster.commit_elsewhere(bytes(8))
    replicas, nodes = storage.cluster._replicas, mock_cluster.nodes.values()
    sessions = [each.dialer.stream_task for each in replicas.connections.values()]
    run_in_loop(lambda: [node.reads.clear() for node in nodes])
    storage.cluster.read_async(Call("load_before", pb.LoadBefore(oid=bytes(8), before=maxtid)), bytes(8), print)
    wait_for(lambda: any(each.dialer._probe_task for each in replicas.connections.values()), "a second connection")
    run_in_loop(lambda: [node.reads.set() for node in nodes])
    assert storage.load(bytes(8))[0] == b"elsewhere"
    for each in replicas.connections.values():
        if each.dialer._probe_task is not None:
            mock_cluster.call_loop([asyncio.wait_for(asyncio.shield(each.dialer._probe_task), 30)])
    assert sessions == [each.dialer.stream_task for each in replicas.connections.values()]


@pytest.mark.parametrize(("silent", "reset"), [({1, 2}, {2}), ({1, 2, 3}, set())])
def test_a_silent_node_keeps_its_connection_while_no_other_can_replace_it(
    storage: Any, monkeypatch: pytest.MonkeyPatch, wait_for: Callable[..., Any], silent: set[int], reset: set[int]
) -> None:
    """Node 1 is the leader. The probes' timestamps stand in for 30 s of silence."""
    replicas = storage.cluster._replicas
    wait_for(lambda: len(replicas.table.connected()) == 3, "all connections")
    monkeypatch.setattr(session, "RESET_AFTER_SECONDS", 5.0)

    def run_check() -> set[int]:
        for each in replicas.connections.values():
            if each.replica.node_id in silent:
                each.replica.suspect, each._probe_sent, each._grpc_call = True, each._loop.time() - 30, None
        replicas._checker.cancel()
        replicas._check()
        return {
            each.replica.node_id for each in replicas.connections.values() if each.dialer.stream_task.cancelling()
        }

    assert run_in_loop(run_check) == reset


def test_the_handshake_timeout_grows_for_a_slow_node(mock_cluster: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    node = mock_cluster.nodes[1]
    welcome = node._welcome
    node._welcome = lambda *args: asyncio.get_running_loop().call_later(0.3, welcome, *args)
    monkeypatch.setattr(dialer, "HANDSHAKE_TIMEOUT_SECONDS", 0.2)
    with closing(ClientStorage(node.address)) as storage:
        assert storage.is_connected()


def test_the_handshake_timeout_doubles_up_to_its_limit(storage: Any) -> None:
    def lengthen() -> list[float]:
        each, factors = next(iter(storage.cluster._replicas.connections.values())), []
        each.dialer._handshake_timeout = dialer.HANDSHAKE_TIMEOUT_SECONDS
        for _ in range(10):
            each.dialer._lengthen_handshake_timeout()
            factors.append(each.dialer._handshake_timeout / dialer.HANDSHAKE_TIMEOUT_SECONDS)
        return factors

    assert run_in_loop(lengthen) == [min(2**n, dialer.MAX_HANDSHAKE_TIMEOUT_FACTOR) for n in range(1, 11)]


def test_a_silent_node_is_reported_at_most_once_per_interval(
    storage: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    def count_warnings() -> list[int]:
        each = next(each for each in storage.cluster._replicas.connections.values() if each.replica.connected)
        start, counts, each._next_silence_warning = each._loop.time(), [], 0.0
        with monkeypatch.context() as patch:
            patch.setattr(session, "log", mock_log := Mock())
            patch.setattr(each, "_grpc_call", None)
            for now in (
                start,
                start + session.SILENCE_WARNING_SECONDS / 2,
                start + session.SILENCE_WARNING_SECONDS,
            ):
                each.replica.suspect, each._probe_sent = False, now - 1
                each.check(now)
                counts.append(mock_log.warning.call_count)
        return counts

    assert run_in_loop(count_warnings) == [1, 1, 2]


@pytest.mark.parametrize(
    ("error", "text"),
    [
        (None, "closed"),
        (OSError("no route"), "no route"),
        (TimeoutError(), "TimeoutError"),
        (AioRpcError(StatusCode.UNAVAILABLE, Metadata(), Metadata(), "stopping"), "UNAVAILABLE stopping"),
    ],
)
def test_a_lost_stream_always_has_a_reason(error: BaseException | None, text: str) -> None:
    assert dialer.summarize_error(error) == text


@pytest.mark.integration
def test_an_embedded_storage_that_waits_for_an_owner_logs_no_missing_leader(
    tmp_path: Any, open_storage: Any, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    replicas = open_storage(f"embedded:{tmp_path}").cluster._replicas

    def run_check() -> None:
        replicas._leader_seen -= 60
        with monkeypatch.context() as patch:  # mocks the state during a change of the owner
            patch.setattr(type(replicas), "_is_waiting_for_owner", True)
            patch.setattr(replicas.table.leader(), "connected", False)
            replicas._check()

    run_in_loop(run_check, runs_inline=True)
    assert "no leader" not in caplog.text
