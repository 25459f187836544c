"""Connecting to a name whose addresses are dead or outdated."""

from __future__ import annotations

import asyncio
import errno
import socket
from collections.abc import Iterator
from contextlib import ExitStack

import pytest
from raftstorage.proto.transport import dialing
from raftstorage.proto.transport.channels import open_stream
from raftstorage.proto.transport.dialing import SocketAddress, dial_first, ip_hint, record_ip_hint

from tests.support.dns import V4, V6, FakeResolver


@pytest.fixture(autouse=True)
def _isolate(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dialing, "_ip_hints", {})
    monkeypatch.setattr(dialing, "ATTEMPT_DELAY_SECONDS", 0.01)
    monkeypatch.setattr(dialing, "CONNECT_TIMEOUT_SECONDS", 60.0)


@pytest.fixture
def live() -> Iterator[SocketAddress]:
    with socket.create_server(("127.0.0.1", 0)) as server:
        yield server.getsockname()


@pytest.fixture
def silent() -> Iterator[SocketAddress]:
    """An address that drops connection requests, because its backlog is full."""
    with ExitStack() as stack:
        server = stack.enter_context(socket.create_server(("127.0.0.1", 0), backlog=0))
        stack.enter_context(socket.create_connection(server.getsockname()))
        yield server.getsockname()


def first(*rounds: list[SocketAddress]) -> tuple[SocketAddress | None, dict[SocketAddress, OSError]]:
    """Dial with the given candidates in each round. Return the address that connected, and the failures."""
    remaining, failures = list(rounds), {}
    found = asyncio.run(dial_first(lambda: remaining.pop(0) if len(remaining) > 1 else remaining[0], failures))
    if found is None:
        return None, failures
    found[0].close()
    return found[1], failures


def test_next_address_is_tried_before_a_silent_address_times_out(
    silent: SocketAddress, live: SocketAddress
) -> None:
    assert first([silent, live]) == (live, {})


def test_address_that_appears_during_the_wait_is_tried(silent: SocketAddress, live: SocketAddress) -> None:
    assert first([silent], [silent], [silent, live]) == (live, {})


def test_silent_address_is_tried_with_new_sockets_until_it_times_out(
    silent: SocketAddress, monkeypatch: pytest.MonkeyPatch
) -> None:
    sockets: list[socket.socket] = []
    original = dialing.socket_for

    def socket_for(address: SocketAddress) -> tuple[socket.socket, SocketAddress]:
        if address != silent:  # a client in another thread of this process
            return original(address)
        sockets.append(socket.socket())
        if len(sockets) == 3:
            monkeypatch.setattr(dialing, "CONNECT_TIMEOUT_SECONDS", 0.0)
        return sockets[-1], address

    monkeypatch.setattr(dialing, "REDIAL_SECONDS", 0.0)
    monkeypatch.setattr(dialing, "socket_for", socket_for)
    connected, failures = first([silent])
    assert (connected, failures[silent].errno) == (None, errno.ETIMEDOUT)
    assert [each.fileno() for each in sockets] == [-1, -1, -1]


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
