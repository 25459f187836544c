"""Host names are resolved by the system for each connection, and a late result is used by the next attempt."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from typing import Any

import grpc.aio
import pytest
from raftstorage.proto.transport import channels
from raftstorage.proto.transport.channels import open_stream

from tests.support.dns import V4, V6, FakeResolver

#: The empty SETTINGS frame with which an HTTP/2 server starts.
SETTINGS = b"\0\0\0\4\0\0\0\0\0"


def target(address: str, dns_timeout: float = 30.0) -> str:
    resolved = asyncio.run(channels._resolve_address(address, dns_timeout))
    return ",".join(f"[{ip}]:{port}" if ":" in ip else f"{ip}:{port}" for ip, port in resolved)


def resolution_error(address: str, dns_timeout: float = 30.0) -> str:
    with pytest.raises(grpc.aio.AioRpcError) as refused:
        target(address, dns_timeout)
    assert refused.value.code() is grpc.StatusCode.UNAVAILABLE
    return str(refused.value.details())


def test_a_name_is_resolved_by_the_system_and_stays_the_authority(names: FakeResolver) -> None:
    names.known = {("node.local", V4): ["127.0.0.1"], ("node.local", V6): []}

    async def work() -> None:
        received = bytearray()
        all_received = asyncio.Event()

        async def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            writer.write(SETTINGS)
            while data := await reader.read(1 << 16):
                received.extend(data)
                if address.encode() in received:
                    all_received.set()
            writer.close()

        server = await asyncio.start_server(accept, "127.0.0.1", 0)
        address = f"node.local:{server.sockets[0].getsockname()[1]}"
        async with open_stream(address, "/service/method", bytes):
            await asyncio.wait_for(all_received.wait(), 30)
        server.close()

    asyncio.run(work())


@pytest.mark.parametrize(
    ("v4", "v6", "expected"),
    [
        (["10.0.0.1", "10.0.0.2"], [], "10.0.0.1:7441,10.0.0.2:7441"),
        ([], ["fd00::1"], "[fd00::1]:7441"),
        (["10.0.0.1"], ["fd00::1"], "10.0.0.1:7441,[fd00::1]:7441"),
    ],
)
def test_all_addresses_of_a_name_are_tried(
    names: FakeResolver, v4: list[str], v6: list[str], expected: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(channels, "OTHER_FAMILY_SECONDS", 30.0)
    names.known = {("node", V4): v4, ("node", V6): v6}
    assert target("node:7441") == expected


def test_ip_addresses_are_not_resolved(names: FakeResolver) -> None:
    assert target("127.0.0.1:7441") == "127.0.0.1:7441"
    assert target("[::1]:7441") == "[::1]:7441"
    assert target("[fe80::1%1]:7441") == "[fe80::1%251]:7441"
    assert not names.queries


def test_each_attempt_resolves_again_or_uses_a_late_result(
    names: FakeResolver, wait_for: Callable[..., Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    names.known = {("pod", V4): ["10.0.0.1"]}
    assert target("pod:1") == "10.0.0.1:1"
    names.known = {("pod", V4): ["10.0.0.2"], ("pod", V6): ["fd00::2"]}
    names.unblocked.set()
    wait_for(
        lambda: all(each.future.done() for each in channels._pending_lookups.values()), "the late DNS response"
    )
    monkeypatch.setattr(channels, "OTHER_FAMILY_SECONDS", 30.0)
    assert target("pod:1") == "10.0.0.2:1,[fd00::2]:1"
    assert sorted(names.queries) == [("pod", V4), ("pod", V4), ("pod", V6)]
    assert not channels._pending_lookups


def test_resolution_errors_give_the_cause(
    names: FakeResolver, wait_for: Callable[..., Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    names.known = {("nobody", V4): [], ("nobody", V6): []}
    assert resolution_error("nobody:1") == "cannot resolve nobody: Name or service not known"
    assert resolution_error("a..b:1").startswith("cannot resolve a..b: ")
    assert resolution_error("slow:1", 0.01) == "cannot resolve slow: timed out after 0 s"
    assert resolution_error("slow:1", 0.01) == "cannot resolve slow: timed out after 0 s"
    wait_for(lambda: ("slow", V4) in names.queries, "the DNS query to start")
    assert names.queries.count(("slow", V4)) == 1, "the second dial must reuse the first dial's DNS query"

    def no_thread(thread: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    with monkeypatch.context() as patched:
        patched.setattr(threading.Thread, "start", no_thread)
        assert resolution_error("node:1") == "cannot resolve node: can't start new thread"
