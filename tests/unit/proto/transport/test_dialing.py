"""The dialer: overlapping attempts, time limits per step, and names with dead, hung or outdated addresses."""

from __future__ import annotations

import asyncio
import math
import socket
import ssl
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path

import grpc
import pytest
from raftstorage.proto.transport import channels, dialing
from raftstorage.proto.transport.calls import Connection
from raftstorage.proto.transport.channels import open_stream
from raftstorage.proto.transport.client_calls import connect, start_connection
from raftstorage.proto.transport.dialing import (
    Attempt,
    NoConnection,
    SocketAddress,
    dial_first,
    ip_hint,
    record_ip_hint,
)
from raftstorage.proto.util.event_loop import new_event_loop

from tests.support.certificates import Authority
from tests.support.dns import V4, V6, FakeResolver


@pytest.fixture(autouse=True)
def _isolate(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dialing, "_ip_hints", {})
    monkeypatch.setattr(dialing, "ATTEMPT_DELAY_SECONDS", 0.01)
    monkeypatch.setattr(channels, "_rotations", {})


@pytest.fixture
def live() -> Iterator[SocketAddress]:
    """A gRPC server on 127.0.0.1 and 127.0.0.3."""
    server = grpc.server(ThreadPoolExecutor(1))
    port = server.add_insecure_port("127.0.0.1:0")
    server.add_insecure_port(f"127.0.0.3:{port}")
    server.start()
    yield "127.0.0.1", port
    server.stop(None).wait()


@pytest.fixture
def silent() -> Iterator[SocketAddress]:
    """An address that drops connection requests, because its backlog is full."""
    with ExitStack() as stack:
        server = stack.enter_context(socket.create_server(("127.0.0.1", 0), backlog=0))
        stack.enter_context(socket.create_connection(server.getsockname()))
        yield server.getsockname()


def first(*rounds: list[SocketAddress]) -> SocketAddress:
    """Connect with the given candidates in each round, and return the address that responded."""
    remaining = list(rounds)

    async def work() -> SocketAddress:
        connection, address = await connect(
            lambda: remaining.pop(0) if len(remaining) > 1 else remaining[0], None, 1 << 20, 60.0
        )
        connection.abort(ConnectionError())
        return address

    return asyncio.run(work())


def test_next_address_is_tried_before_a_silent_address_times_out(
    silent: SocketAddress, live: SocketAddress
) -> None:
    assert first([silent, live]) == live


def test_an_accepted_connection_does_not_count_until_the_server_responds(live: SocketAddress) -> None:
    with socket.create_server(("127.0.0.1", 0)) as hung:
        assert first([hung.getsockname(), live]) == live


def test_address_that_appears_during_the_wait_is_tried(silent: SocketAddress, live: SocketAddress) -> None:
    assert first([silent], [silent], [silent, live]) == live


def test_connections_to_a_name_take_its_addresses_in_turn(
    names: FakeResolver, live: SocketAddress, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dialing, "ATTEMPT_DELAY_SECONDS", 60.0)
    names.known = {("node", V4): ["127.0.0.1", "127.0.0.3"], ("node", V6): []}

    async def reach() -> str:
        async with open_stream(f"node:{live[1]}", "/service/method", bytes) as call:
            return call.endpoint.address[0]

    assert [asyncio.run(reach()) for _ in range(3)] == ["127.0.0.1", "127.0.0.3", "127.0.0.1"]


class Backends:
    """A mock of a load balancer's backends. Each connection gets the next behaviour, and the last one repeats."""

    def __init__(self, *behaviours: str) -> None:
        self.behaviours = behaviours
        self.count = 0
        self.open: set[int] = set()

    async def handshake(self, attempt: Attempt[str, int]) -> int:
        number, self.count = self.count, self.count + 1
        self.open.add(number)
        attempt.resources.callback(self.open.remove, number)
        attempt.start_step(0.2)
        match self.behaviours[min(number, len(self.behaviours) - 1)]:
            case "hangs":
                await asyncio.Event().wait()
            case "closes":
                raise ConnectionResetError
            case "refuses":
                raise PermissionError
            case "distant":  # longer than the limit in all, but not in any step
                for _ in range(6):
                    attempt.start_step(0.2, 0.2)
                    await asyncio.sleep(0.05)
            case "stalls":  # this process cannot run for longer than the limit
                time.sleep(0.3)  # noqa: ASYNC251
                await asyncio.sleep(0.03)
        return number

    async def dial(self, failures: dict[str, Exception]) -> int | None:
        with suppress(NoConnection):
            won = await dial_first(
                lambda: ["way"], self.handshake, failures, may_differ=lambda e: isinstance(e, ConnectionResetError)
            )
            return won.result
        return None


@pytest.mark.parametrize(
    ("behaviours", "winner", "error"),
    [
        (["works"], 0, None),
        (["hangs", "hangs", "works"], 2, None),
        (["closes", "hangs", "works"], 2, None),
        (["distant", "hangs"], 0, None),
        (["stalls", "hangs"], 0, None),
        (["hangs"], None, TimeoutError),
        (["closes"], None, ConnectionResetError),
        (["refuses", "works"], None, PermissionError),
    ],
)
def test_only_the_connection_whose_handshake_succeeded_stays_open(
    behaviours: list[str], winner: int | None, error: type[Exception] | None
) -> None:
    backends, failures = Backends(*behaviours), dict[str, Exception]()
    assert asyncio.run(backends.dial(failures)) == winner
    assert backends.open == (set() if winner is None else {winner})
    assert [type(each) for each in failures.values()] == ([] if error is None else [error])
    assert backends.count <= 1 + len(dialing.DOUBLING_OVERLAPS)


@pytest.mark.parametrize("behaviour", ["works", "hangs"])
@pytest.mark.parametrize("iterations", range(1, 4))
def test_a_cancelled_dial_leaves_nothing_open(behaviour: str, iterations: int) -> None:
    backends = Backends(behaviour)

    async def work() -> None:
        task = asyncio.create_task(backends.dial({}))
        for _ in range(iterations):
            await asyncio.sleep(0)
        is_cancelled = task.cancel()
        await asyncio.wait({task})
        assert backends.open == (set() if is_cancelled else {0})

    asyncio.run(work())


@pytest.mark.parametrize("resolved", [[], ["127.0.0.2"]], ids=["no such name", "outdated address"])
def test_hint_is_used_if_the_name_does_not_connect(
    names: FakeResolver, live: SocketAddress, resolved: list[str]
) -> None:
    names.known = {("node", V4): resolved, ("node", V6): []}
    address = f"node:{live[1]}"
    record_ip_hint(address, "127.0.0.1")

    async def work() -> None:
        async with open_stream(address, "/service/method", bytes) as call:
            assert call.endpoint[:2] == (live, address)

    asyncio.run(work())


@pytest.mark.parametrize("ip", ["", "node", "/run/socket", "0.0.0.0", "224.0.0.1", "fe80::1%eth0"])  # noqa: S104
def test_invalid_hint_is_ignored(ip: str) -> None:
    record_ip_hint("node:1", "127.0.0.1")
    record_ip_hint("node:1", ip)
    assert ip_hint("node:1") == "127.0.0.1"


def test_number_of_hints_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dialing, "MAX_IP_HINTS", 2)
    for port in (1, 2, 3):
        record_ip_hint(f"node:{port}", "::1")
    assert [ip_hint(f"node:{port}") for port in (1, 2, 3)] == ["", "::1", "::1"]


@pytest.mark.parametrize("new_loop", [asyncio.new_event_loop, new_event_loop])
@pytest.mark.parametrize("has_tls", [False, True])
@pytest.mark.parametrize("iterations", range(1, 7))
def test_a_cancelled_handshake_closes_its_connection(
    new_loop: Callable[[], asyncio.AbstractEventLoop], has_tls: bool, iterations: int
) -> None:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)

    async def work(server: socket.socket) -> None:
        loop, errors = asyncio.get_running_loop(), []
        loop.set_exception_handler(lambda _, details: errors.append(details))
        sock, tls = await dialing.dial(server.getsockname()), (lambda: context, "node") if has_tls else None
        handshake = asyncio.create_task(start_connection(sock, tls, 1000, lambda: None))
        for _ in range(iterations):
            await asyncio.sleep(0)
        handshake.cancel()
        await asyncio.wait({handshake})
        with await dialing.dial(server.getsockname()), server.accept()[0] as abandoned:
            abandoned.setblocking(False)
            while await loop.sock_recv(abandoned, 65536):
                pass
        assert (handshake.cancelled(), errors) == (True, [])

    with socket.create_server(("127.0.0.1", 0)) as server, asyncio.Runner(loop_factory=new_loop) as runner:
        runner.run(asyncio.wait_for(work(server), 20))


def test_a_dial_that_is_cancelled_as_its_tls_handshake_ends_does_not_break_the_next_dial(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The loop would close such a transport gracefully, and use the descriptor meanwhile."""
    files = Authority().issue(tmp_path, "peer")
    serving, calling = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), ssl.create_default_context(cafile=files / "ca.crt")
    serving.load_cert_chain(files / "tls.crt", files / "tls.key")
    connection_made = Connection.connection_made

    async def work() -> None:
        task = asyncio.current_task()
        monkeypatch.setattr(Connection, "connection_made", lambda *args: (connection_made(*args), task.cancel()))
        async with await asyncio.get_running_loop().create_server(
            asyncio.Protocol, "127.0.0.1", ssl=serving
        ) as server:
            address = server.sockets[0].getsockname()
            with pytest.raises(asyncio.CancelledError):
                await start_connection(await dialing.dial(address), (lambda: calling, "localhost"), 1000, list)
            with await dialing.dial(address) as sock:
                assert sock.getpeername() == address

    asyncio.run(work())


def test_an_overloaded_loop_does_not_start_an_attempt_at_each_tick(monkeypatch: pytest.MonkeyPatch) -> None:
    """The clients of one process would otherwise multiply the handshakes that already keep it from responding."""
    monkeypatch.setattr(dialing, "LATE_TICK_SECONDS", 0.0)
    backends = Backends("hangs")

    async def work() -> None:
        task = asyncio.create_task(backends.dial({}))
        for _ in range(24):  # a tick takes at least two iterations
            time.sleep(2 * dialing.ATTEMPT_DELAY_SECONDS)  # noqa: ASYNC251 - the load
            await asyncio.sleep(0)
        task.cancel()
        await asyncio.wait({task})

    asyncio.run(work())
    assert 1 <= backends.count <= 3


def test_a_dial_does_not_poll_while_it_waits_for_a_nested_dial() -> None:
    ticks = []

    async def handshake(attempt: Attempt[str, None]) -> None:
        attempt.start_nested_dial()
        await asyncio.sleep(30 * dialing.ATTEMPT_DELAY_SECONDS)
        attempt.start_step(dialing.ATTEMPT_DELAY_SECONDS, math.inf)
        await asyncio.Event().wait()

    with pytest.raises(NoConnection):  # so the limit of the later step is enforced
        asyncio.run(dial_first(lambda: ticks.append(None) or ["way"], handshake, {}))
    assert len(ticks) < 15


@pytest.mark.parametrize("fault", ["has an expired certificate", "has another name"])
def test_the_certificate_of_one_backend_does_not_fail_the_address(
    fault: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """`dial` is a mock of a load balancer that forwards packets. Its first connection reaches the faulty node."""
    authority, dial = Authority(), dialing.dial
    good = authority.issue(tmp_path / "good", "peer")
    flaw = {"hosts": ["other"]} if fault == "has another name" else {"begins": -2, "ends": -1}
    bad = authority.issue(tmp_path / "bad", "peer", **flaw)
    calling = ssl.create_default_context(cafile=good / "ca.crt")

    def serve(files: Path, stack: ExitStack) -> SocketAddress:
        server = grpc.server(ThreadPoolExecutor(1))
        pair = (files / "tls.key").read_bytes(), (files / "tls.crt").read_bytes()
        port = server.add_secure_port("127.0.0.1:0", grpc.ssl_server_credentials([pair]))
        server.start()
        stack.callback(lambda: server.stop(None).wait())
        return "127.0.0.1", port

    async def work(stack: ExitStack) -> None:
        working = serve(good, stack)
        backends = iter([serve(bad, stack)])
        monkeypatch.setattr(dialing, "dial", lambda _: dial(next(backends, working)))
        connection, _ = await connect(lambda: [working], (lambda: calling, "localhost"), 1 << 20, 60.0)
        assert connection.transport.get_extra_info("peername") == working
        connection.abort(ConnectionError())

    monkeypatch.setattr(dialing, "ATTEMPT_DELAY_SECONDS", 60.0)  # only the failure may start another attempt
    calling.set_alpn_protocols(["h2"])

    with ExitStack() as stack:
        asyncio.run(work(stack))
