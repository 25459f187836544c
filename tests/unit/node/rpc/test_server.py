"""Our gRPC client and server behave like grpcio, as seen by handlers and callers."""

from __future__ import annotations

import asyncio
import select
import socket
import ssl
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import ExitStack, asynccontextmanager, suppress
from pathlib import Path
from typing import Any

import grpc
import grpc.aio
import pytest
from google.protobuf.message import DecodeError
from grpc_health.v1 import health_pb2, health_pb2_grpc
from raftstorage.node.rpc import server as serving
from raftstorage.node.rpc.server import Server
from raftstorage.node.rpc.tls import Security
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.auth import roles_from_uris
from raftstorage.proto.transport import calls
from raftstorage.proto.transport.calls import EOF
from raftstorage.proto.transport.channels import open_channel
from raftstorage.proto.transport.client_calls import ClientCall, ClosedEarly, Endpoint, TlsConfig, connect
from raftstorage.proto.transport.errors import ConnectFailed
from raftstorage.proto.transport.http2 import Http2Connection, encode_headers
from raftstorage.proto.transport.tls import GUEST_NAME, Access, TlsFiles
from raftstorage.proto.util.event_loop import new_event_loop

from tests.support.certificates import Authority

#: Larger than all buffers between client and server.
LARGE = 32 << 20


def data(size: int) -> pb.BlobData:
    return pb.BlobData(data=bytes(size))


def serialized(message: pb.BlobData) -> bytes:
    return message.SerializeToString()


@asynccontextmanager
async def served(handler: Callable[[Any, Any], Awaitable[None]], **options: Any) -> AsyncIterator[tuple[str, int]]:
    """Run a server that routes the method "it" to `handler`, and provide its address. `options` go to the
    server.
    """
    server = Server(**options)
    method = grpc.stream_stream_rpc_method_handler(handler, pb.BlobData.FromString, serialized)
    server.add_registered_method_handlers("a.Service", {"it": method})
    where = "127.0.0.1", server.listen("127.0.0.1:0")
    await server.start()
    try:
        yield where
    finally:
        await server.stop(0)


async def opened(where: tuple[str, int], name: str = "it", tls: TlsConfig | None = None) -> ClientCall:
    connection, address = await connect(lambda: [where], tls, 2 * LARGE)
    return ClientCall(connection, Endpoint(address, "node", {}, tls), f"/a.Service/{name}", pb.BlobData.FromString)


async def refusal(stream: ClientCall) -> tuple[grpc.StatusCode, str, dict[str, Any]]:
    with pytest.raises(grpc.aio.AioRpcError) as raised:
        await stream.read()
    found: Any = raised.value.trailing_metadata()
    return raised.value.code(), raised.value.details() or "", dict(found)


@pytest.mark.parametrize("new_loop", [asyncio.new_event_loop, new_event_loop])
def test_messages_of_all_sizes_arrive_in_order(new_loop: Callable[[], asyncio.AbstractEventLoop]) -> None:
    sizes = [0, 1, 5, 70_000, 3, LARGE, 0, 200, 300_000]

    async def echo(requests: Any, context: Any) -> None:
        async for message in requests:
            await context.write(message)

    async def work() -> None:
        async with served(echo) as where:
            stream = await opened(where)

            async def send() -> None:
                for size in sizes:
                    await stream.write(data(size))

            sending = asyncio.create_task(send())
            assert [len((await stream.read()).data) for _ in sizes] == sizes
            await sending
            if sys.platform == "linux":
                assert LARGE < stream.transfer_progress()[0] < sum(sizes) * 1.001
            stream.connection.abort(ConnectionError("closed"))
            await asyncio.sleep(0)
            await asyncio.sleep(0)
            assert stream.transfer_progress() == (0, 0)

    with asyncio.Runner(loop_factory=new_loop) as runner:
        runner.run(work())


def test_a_sender_waits_for_the_reader() -> None:
    sent = 0
    reads = asyncio.Event()

    async def slow(requests: Any, context: Any) -> None:
        await reads.wait()
        async for _message in requests:
            pass

    async def work() -> None:
        nonlocal sent
        async with served(slow) as where:
            stream = await opened(where)

            async def send() -> None:
                nonlocal sent
                for _ in range(LARGE >> 18):
                    await stream.write(data(1 << 18))
                    sent += 1

            sending = asyncio.create_task(send())
            done, _ = await asyncio.wait({sending}, timeout=0.3)
            assert not done
            assert 0 < sent < LARGE >> 19
            reads.set()
            await asyncio.wait_for(sending, 30)
            stream.cancel()

    asyncio.run(work())


def test_the_final_status_is_delivered() -> None:
    async def handler(requests: Any, context: Any) -> None:
        match len((await context.read()).data):
            case 0:
                return
            case 1:
                await context.abort(grpc.StatusCode.RESOURCE_EXHAUSTED, "höher", (("kind", "busy"),))
            case 2:
                raise RuntimeError("broken")
            case 3:
                raise DecodeError("not one")

    async def ended(size: int) -> ClientCall:
        stream = await opened(where)
        await stream.write(data(size))
        return stream

    async def work() -> None:
        nonlocal where
        async with served(handler) as where:
            over = await ended(0)
            assert await over.read() is EOF
            with pytest.raises(asyncio.InvalidStateError):
                await over.write(data(0))
            assert await refusal(await ended(1)) == (
                grpc.StatusCode.RESOURCE_EXHAUSTED, "höher", {"kind": "busy"},
            )  # fmt: skip
            assert (await refusal(await ended(2)))[0] is grpc.StatusCode.UNKNOWN
            assert (await refusal(await ended(3)))[0] is grpc.StatusCode.INVALID_ARGUMENT
            assert (await refusal(await opened(where, "other")))[0] is grpc.StatusCode.UNIMPLEMENTED

    where = ("", 0)
    asyncio.run(work())


def test_a_caller_that_is_still_sending_gets_the_error(monkeypatch: pytest.MonkeyPatch) -> None:
    async def refuse(requests: Any, context: Any) -> None:
        await context.abort(grpc.StatusCode.UNAVAILABLE, "not now")

    async def work() -> None:
        async with served(refuse) as where:
            stream = await opened(where)
            with pytest.raises(grpc.aio.AioRpcError, match="not now"):
                for _ in range(1000):
                    await stream.write(data(100_000))
            assert (await refusal(stream))[1] == "not now"

    asyncio.run(work())


def test_a_handler_ends_with_its_caller_and_a_caller_with_the_node() -> None:
    over = asyncio.Event()

    async def wait(requests: Any, context: Any) -> None:
        await context.write(data(0))
        try:
            await asyncio.Event().wait()
        finally:
            over.set()

    async def work() -> None:
        async with served(wait) as where:
            stream = await opened(where)
            await stream.read()
            stream.cancel()
            await asyncio.wait_for(over.wait(), 10)
            with pytest.raises(asyncio.CancelledError):
                await stream.read()
            left = await opened(where)
            await left.read()
        assert await refusal(left) == (grpc.StatusCode.UNAVAILABLE, "the node is going down", {})

    asyncio.run(work())


def test_a_blocked_writer_notices_the_end_of_the_call() -> None:
    async def work() -> None:
        full = asyncio.Event()

        async def refuse(requests: Any, context: Any) -> None:
            await full.wait()
            await context.abort(grpc.StatusCode.UNAVAILABLE, "not now")

        async with served(refuse) as where:
            stream = await opened(where)

            async def send() -> None:
                while True:
                    await stream.write(data(1 << 20))

            sending = asyncio.create_task(send())
            # there is no event for this
            while not stream.stream.send_queue:  # noqa: ASYNC110
                await asyncio.sleep(0.001)
            full.set()
            with pytest.raises(grpc.aio.AioRpcError, match="not now"):
                await asyncio.wait_for(sending, 10)

    asyncio.run(work())


def test_a_task_that_was_cancelled_twice_can_keep_reading() -> None:
    async def work() -> None:
        async def wait(requests: Any, context: Any) -> None:
            await context.read()

        async def read() -> Any:
            with suppress(asyncio.CancelledError):
                await stream.read()
            await stream.write(data(0))
            return await stream.read()

        async with served(wait) as where:
            stream = await opened(where)
            reading = asyncio.create_task(read())
            await asyncio.sleep(0)
            reading.cancel()
            reading.cancel()
            assert await reading is EOF

    asyncio.run(work())


def test_a_call_on_a_lost_connection_has_ended() -> None:
    async def echo(requests: Any, context: Any) -> None: ...

    async def work() -> None:
        async with served(echo) as where:
            first = await opened(where)
            assert await first.read() is EOF
        # there is no event for this
        while first.connection.close_error is None:  # noqa: ASYNC110
            await asyncio.sleep(0.001)
        second = ClientCall(first.connection, first.endpoint, "/a.Service/it", bytes)
        assert (await refusal(second))[0] is grpc.StatusCode.UNAVAILABLE

    asyncio.run(work())


def test_a_response_from_a_proxy_is_reported_as_such() -> None:
    """The proxy returns an error page because its node is down."""

    async def proxy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        wire = Http2Connection(is_server=True, max_message_bytes=1000)
        while not wire.streams:
            wire.receive(await reader.readexactly(1))
            writer.write(b"".join(wire.outgoing))  # like Envoy, it sends its settings only after the caller's
            wire.outgoing.clear()
        page = b"<html>502 Bad Gateway</html>"
        wire.send_headers(wire.streams[1], [(":status", "502"), ("content-type", "text/html")])
        writer.write(b"".join(wire.outgoing) + bytes((0, 0, len(page), 0, 1, 0, 0, 0, 1)) + page)
        writer.close()

    async def work() -> None:
        server = await asyncio.start_server(proxy, "127.0.0.1", 0)
        code, message, _ = await refusal(await opened(server.sockets[0].getsockname()))
        assert (code, message) == (grpc.StatusCode.UNAVAILABLE, "not a gRPC response (HTTP status 502)")
        server.close()

    asyncio.run(work())


@pytest.mark.parametrize("message", [b"", b"HTTP/1.1 400 Bad Request\r\n\r\n", b"SSH-2.0-OpenSSH_9.2\r\n"])
def test_other_servers_are_distinguished_from_nodes(message: bytes) -> None:
    async def other(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(message)
        writer.close()

    async def work() -> None:
        server = await asyncio.start_server(other, "127.0.0.1", 0)
        where = server.sockets[0].getsockname()
        with pytest.raises(ClosedEarly):
            await opened(where)
        server.close()
        with pytest.raises(ConnectFailed, match=f"{where[1]}: Connection refused"):
            await opened(where)

    asyncio.run(work())


def test_a_message_past_the_limit_ends_the_call() -> None:
    seen = []

    async def collect(requests: Any, context: Any) -> None:
        while True:
            seen.append(len((await context.read()).data))

    async def work() -> None:
        async with served(collect, message_limit=lambda method: 1000) as where:
            stream = await opened(where)
            await stream.write(data(900))
            await stream.write(data(1000))
            assert (await refusal(stream))[0] is grpc.StatusCode.RESOURCE_EXHAUSTED

    asyncio.run(work())
    assert seen in ([], [900])


@pytest.mark.parametrize("new_loop", [asyncio.new_event_loop, new_event_loop])
def test_tls_authenticates_both_sides(tmp_path: Path, new_loop: Callable[[], asyncio.AbstractEventLoop]) -> None:
    authority, untrusted = Authority(), Authority("Strange")
    node = Security(TlsFiles.from_directory(authority.issue(tmp_path / "node", "peer")), plain=False)
    shown: list[dict[str, list[bytes]]] = []

    async def echo(requests: Any, context: Any) -> None:
        shown.append(context.auth_context())
        async for message in requests:
            await context.write(message)

    def shows(files: Path, name: str = "127.0.0.1") -> TlsConfig:
        return Access(TlsFiles.from_directory(files)).context, name

    async def work() -> None:
        guest = tmp_path / "guest"
        guest.mkdir()
        (guest / "ca.crt").write_bytes((tmp_path / "node/ca.crt").read_bytes())
        async with served(echo, tls=node._current_context, plain=False) as where:
            for files in (authority.issue(tmp_path / "shop", "writer"), guest):
                stream = await opened(where, tls=shows(files))
                for size in (0, 1, LARGE):
                    await stream.write(data(size))
                    assert len((await stream.read()).data) == size
                stream.cancel()
            for wrong in (shows(guest, "elsewhere"), shows(untrusted.issue(tmp_path / "strange", "writer"))):
                with pytest.raises(ssl.SSLCertVerificationError):
                    await opened(where, tls=wrong)
            unknown = untrusted.issue(tmp_path / "unknown", "writer", trusts=[authority])
            with pytest.raises((ssl.SSLError, ClosedEarly)):
                await (await opened(where, tls=shows(unknown))).read()
            with pytest.raises(ClosedEarly):  # a plaintext connection must be refused
                await opened(where)

    with asyncio.Runner(loop_factory=new_loop) as runner:
        runner.run(work())
    shop, guest = shown
    assert shop["x509_common_name"] == [b"shop"]
    assert list(roles_from_uris(uri.decode() for uri in shop["peer_uri"])) == ["writer"]
    assert guest["x509_common_name"] == [GUEST_NAME.encode()]
    assert not guest["peer_uri"]


def test_messages_are_handled_where_they_arrive() -> None:
    """Order is kept whether messages arrive before or after `each`. A handler's exception ends only its stream."""
    received: list[int] = []

    async def handler(requests: Any, context: Any) -> None:
        first = await requests.read()

        def take(message: pb.BlobData) -> None:
            received.append(len(message.data))
            if len(message.data) == 3:
                raise RuntimeError("broken")
            assert requests.try_write(message)

        take(first)
        await requests.consume(take)

    async def work() -> None:
        async with served(handler) as where:
            stream, other = await opened(where), await opened(where)
            for size in (0, 1, 2, 70_000, 4):
                await stream.write(data(size))
            got: list[int] = []
            consumer = asyncio.create_task(stream.consume(lambda message: got.append(len(message.data))))
            while len(got) < 5 and not consumer.done():  # noqa: ASYNC110 - they are handled without a task
                await asyncio.sleep(0.001)
            for size in (3, 5):
                await stream.write(data(size))
            with pytest.raises(grpc.aio.AioRpcError, match="internal error in the node"):
                await consumer
            assert got == [0, 1, 2, 70_000, 4]
            assert received == [*got, 3]
            await other.write(data(9))
            assert len((await other.read()).data) == 9
            other.cancel()

    asyncio.run(work())


def test_immediate_writes_are_refused_if_the_peer_does_not_read() -> None:
    async def work() -> None:
        refused = asyncio.Event()

        async def handler(requests: Any, context: Any) -> None:
            await requests.read()
            while requests.try_write(data(1 << 20)):
                pass
            refused.set()
            await requests.write(data(1))  # waits for buffer space

        async with served(handler) as where:
            stream = await opened(where)
            await stream.write(data(0))
            await refused.wait()
            sizes = []
            while (message := await stream.read()) is not EOF:
                sizes.append(len(message.data))
            assert set(sizes[:-1]) == {1 << 20}
            assert sizes[-1] == 1

    asyncio.run(work())


def test_grpcios_client_calls_every_kind_of_method() -> None:
    """This includes grpcio's deadlines, and the services that ship with grpcio."""

    class Health(health_pb2_grpc.HealthServicer):
        async def Check(self, request: Any, context: Any) -> Any:
            if request.service == "slow":
                await asyncio.Event().wait()
            return health_pb2.HealthCheckResponse(status=1)

        async def Watch(self, request: Any, context: Any) -> AsyncIterator[Any]:
            for status in (1, 2):
                yield health_pb2.HealthCheckResponse(status=status)

    async def work() -> None:
        server = Server()
        health_pb2_grpc.add_HealthServicer_to_server(Health(), server)
        port = server.listen("127.0.0.1:0")
        await server.start()
        async with grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:
            stub = health_pb2_grpc.HealthStub(channel)
            assert (await stub.Check(health_pb2.HealthCheckRequest())).status == 1
            with pytest.raises(grpc.aio.AioRpcError) as late:
                await stub.Check(health_pb2.HealthCheckRequest(service="slow"), timeout=0.05)
            assert late.value.code() is grpc.StatusCode.DEADLINE_EXCEEDED
            assert [each.status async for each in stub.Watch(health_pb2.HealthCheckRequest())] == [1, 2]
            with pytest.raises(grpc.aio.AioRpcError, match="cannot parse a request"):
                await channel.unary_unary("/grpc.health.v1.Health/Check")(b"\xff")
            with pytest.raises(grpc.aio.AioRpcError, match="unknown method"):
                await channel.unary_unary("/grpc.health.v1.Health/Other")(b"")
            with pytest.raises(grpc.aio.AioRpcError, match="compressed messages are not supported"):
                await stub.Check(health_pb2.HealthCheckRequest(), compression=grpc.Compression.Gzip)
        async with open_channel(f"127.0.0.1:{port}") as ours:
            watching = health_pb2_grpc.HealthStub(ours).Watch(health_pb2.HealthCheckRequest(), timeout=0.2)
            statuses = []
            async for each in watching:
                statuses.append(each.status)
                await asyncio.sleep(0.3)  # the caller's own deadline
            assert statuses == [1, 2]
        await server.stop(0)

    asyncio.run(work())


def test_we_call_grpcios_server() -> None:
    """Covers concurrent large messages in both directions, call statuses, and server shutdown."""

    async def echo(requests: Any, context: Any) -> None:
        async for message in requests:
            if len(message.data) == 1:
                await context.abort(grpc.StatusCode.ABORTED, "höher", (("kind", "busy"), ("more-bin", b"\0\xff")))
            await context.write(message)

    async def work() -> None:
        server = grpc.aio.server(
            options=[(f"grpc.max_{direction}_message_length", -1) for direction in ("receive", "send")]
        )
        method = grpc.stream_stream_rpc_method_handler(echo, pb.BlobData.FromString, serialized)
        server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler("a.Service", {"it": method}),))
        where = "127.0.0.1", server.add_insecure_port("127.0.0.1:0")
        await server.start()
        stream = await opened(where)
        sizes = [0, 5, LARGE, 70_000, LARGE, 3]

        async def send() -> None:
            for size in sizes:
                await stream.write(data(size))
            stream.done_writing()

        sending = asyncio.create_task(send())
        assert [len((await stream.read()).data) for _ in sizes] == sizes
        assert await stream.read() is EOF
        await sending
        ended = await opened(where)
        await ended.write(data(1))
        assert await refusal(ended) == (grpc.StatusCode.ABORTED, "höher", {"kind": "busy", "more-bin": "AP8"})
        left = await opened(where)
        await left.write(data(2))
        await left.read()
        await server.stop(0)
        assert (await refusal(left))[0] in (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.CANCELLED)

    asyncio.run(work())


def test_silent_connections_are_closed_after_a_timeout_or_to_make_room(monkeypatch: pytest.MonkeyPatch) -> None:
    async def work() -> None:
        monkeypatch.setattr(serving, "HANDSHAKE_TIMEOUT_SECONDS", 3600)
        async with served(nothing, max_connections=2) as where:
            oldest, newer = await asyncio.open_connection(*where), await asyncio.open_connection(*where)
            await asyncio.sleep(0)  # lets the server accept the connection
            monkeypatch.setattr(serving, "HANDSHAKE_TIMEOUT_SECONDS", 0.01)
            newest = await asyncio.open_connection(*where)
            assert await oldest[0].read() == b""
            assert await newest[0].read() == b""
            assert not newer[0].at_eof()
        assert await newer[0].read() == b""

    async def nothing(requests: Any, context: Any) -> None: ...

    asyncio.run(work())


def test_a_crowd_of_callers_needs_no_more_iterations_of_the_loop_than_one_caller() -> None:
    """An iteration of a busy node takes so long that callers at the end of the queue would time out."""

    async def count_iterations(callers: int) -> int:
        async with served(nothing) as where:
            with ExitStack() as stack:
                waiting = [stack.enter_context(socket.create_connection(where)) for _ in range(callers)]
                for each in waiting:
                    each.sendall(b"P")
                iterations = 0
                while len(select.select(waiting, [], [], 0)[0]) < callers:
                    iterations += 1
                    await asyncio.sleep(0)
        return iterations

    async def nothing(requests: Any, context: Any) -> None: ...

    assert asyncio.run(count_iterations(40)) < asyncio.run(count_iterations(1)) + 20


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux reports a hang-up before the data is read")
def test_no_tls_handshake_starts_on_a_connection_that_its_caller_has_abandoned() -> None:
    async def work() -> None:
        async with served(nothing, tls=lambda: handshakes.append(None)) as where:
            with socket.create_connection(where) as abandoned:
                abandoned.sendall(serving.TLS_HELLO)
                abandoned.shutdown(socket.SHUT_WR)
                abandoned.setblocking(False)
                with suppress(ConnectionResetError):
                    assert await asyncio.get_running_loop().sock_recv(abandoned, 1) == b""
        assert not handshakes

    async def nothing(requests: Any, context: Any) -> None: ...

    handshakes: list[None] = []
    asyncio.run(work())


@pytest.mark.parametrize("new_loop", [asyncio.new_event_loop, new_event_loop])
def test_a_server_stops_while_accepting_a_connection(new_loop: Callable[[], asyncio.AbstractEventLoop]) -> None:
    class Stopping(Server):
        def add_connection(self, connection: calls.Connection) -> None:
            super().add_connection(connection)
            stopped.append(asyncio.create_task(self.stop(0)))

    stopped: list[asyncio.Task[None]] = []

    async def work() -> None:
        server = Stopping()
        port = server.listen("127.0.0.1:0")
        await server.start()
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(b"P")
        with suppress(ConnectionResetError):
            await reader.read()
        await stopped[0]
        writer.close()

    with asyncio.Runner(loop_factory=new_loop) as runner:
        runner.run(work())


def test_an_idle_connection_is_evicted_for_a_new_one(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(serving, "IDLE_SECONDS", 0.0)

    async def echo(requests: Any, context: Any) -> None:
        await context.write(await context.read())
        await context.read()

    async def work() -> None:
        async with served(echo, max_connections=2) as where:
            idle = await opened(where, "other")
            assert (await refusal(idle))[0] is grpc.StatusCode.UNIMPLEMENTED
            busy = [await opened(where) for _ in range(2)]
            for stream in busy:
                await stream.write(data(1))
                assert len((await stream.read()).data) == 1
            with pytest.raises(ClosedEarly):
                await opened(where)

    asyncio.run(work())


def test_responses_do_not_pile_up_for_a_caller_that_does_not_read() -> None:
    async def work() -> None:
        peak = 0
        begun = asyncio.Event()

        async def wait(requests: Any, context: Any) -> None:
            nonlocal transport
            transport = requests.connection.transport
            begun.set()
            await asyncio.Event().wait()

        transport: Any = None
        async with served(wait) as where:
            _reader, writer = await asyncio.open_connection(*where, limit=1)
            headers = [(":path", "/a.Service/it"), ("content-type", "application/grpc")]
            writer.write(
                b"".join(Http2Connection(is_server=False, max_message_bytes=1).outgoing) + _headers(1, headers)
            )
            await begun.wait()
            headers[0] = (":path", "/a.Service/other")
            with suppress(ConnectionError):
                for number in range(3, 100_000, 2):
                    writer.write(_headers(number, headers))
                    if number % 100 == 1:
                        await writer.drain()
                        await asyncio.sleep(0)
                        peak = max(peak, transport.get_write_buffer_size())
            writer.close()
        assert peak < 1 << 20

    asyncio.run(work())


def _headers(number: int, headers: list[tuple[str, str]]) -> bytes:
    block = encode_headers(headers)
    return bytes((0, 0, len(block), 1, 5)) + number.to_bytes(4, "big") + block


def test_a_client_that_never_reads_is_disconnected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(calls, "MAX_UNSENT_ACK_BYTES", 1000)

    async def work() -> None:
        async with served(nothing) as where:
            reader, writer = await asyncio.open_connection(*where, limit=1)
            writer.write(calls.Http2Connection(is_server=False, max_message_bytes=1).outgoing[0])
            writer.write(b"\0\0\0\4\0\0\0\0\0")
            with pytest.raises(ConnectionError):
                while True:
                    writer.write(100 * (b"\0\0\x08\6\0\0\0\0\0" + bytes(8)))
                    await writer.drain()
            del reader

    async def nothing(requests: Any, context: Any) -> None: ...

    asyncio.run(work())


@pytest.mark.parametrize(
    ("headers", "body", "expected"),
    [
        ({"grpc-encoding": "gzip"}, b"\1\0\0\0\1x", {":status": "200", "grpc-accept-encoding": "identity"}),
        ({"content-type": "text/html"}, b"<html></html>", {":status": "415"}),
        ({"content-type": "text/html"}, b"<", {":status": "415"}),
        ({":method": "GET", ":path": "/healthz", "content-type": ""}, b"", {":status": "415"}),
    ],
)
def test_an_unsupported_request_gets_an_error_response_instead_of_a_reset(headers, body, expected):
    async def handler(requests, context):
        raise AssertionError("the request must not reach the handler")

    async def request():
        async with served(handler) as address:
            reader, writer = await asyncio.open_connection(*address)
            wire = Http2Connection(is_server=False, max_message_bytes=100)
            wire.start_stream(
                (dict(Endpoint(address, "node", {}, None).headers("/a.Service/it")) | headers).items()
            )
            writer.write(b"".join(wire.outgoing) + bytes((0, 0, len(body), 0, 1, 0, 0, 0, 1)) + body)
            events = []
            while wire.streams:
                data = await reader.read(4096)
                assert data
                events += wire.receive(data)
            writer.close()
            return events

    (_, _, response), (_, _, trailers) = asyncio.run(request())
    assert expected.items() <= response.items()
    assert trailers["grpc-status"] == "12"  # UNIMPLEMENTED
