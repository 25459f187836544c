"""When two nodes dial each other concurrently, both keep the same stream. The test plays one of the nodes."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any

import grpc
import grpc.aio
import pytest
from raftstorage.node.peers import transport
from raftstorage.node.peers.transport import Dialer
from raftstorage.node.rpc import server as server_module
from raftstorage.node.rpc.server import Server
from raftstorage.proto import raft_pb2 as pb
from raftstorage.proto import raft_pb2_grpc
from raftstorage.proto.transport.channels import open_stream

from tests.support.dns import V4, V6, FakeResolver
from tests.support.polling import until
from tests.support.proxy import Proxy
from tests.unit.node.peers.peer_nodes import Nodes, PeerNode, hello, run

EOF: Any = grpc.aio.EOF  # type: ignore[attr-defined]


class Incoming:
    """A stream that the node dialled to the test."""

    def __init__(self, context: Any) -> None:
        self._context = context
        self.read = context.read
        self.write = context.write
        self.finish = asyncio.Event()
        self.gone = asyncio.Event()


class ManualPeer(raft_pb2_grpc.PeersServicer):
    """The node `me`, which the test plays, connected to the real node `other`."""

    def __init__(self, me: int, other: PeerNode, stack: AsyncExitStack) -> None:
        self.me = me
        self.other = other
        self.incoming: asyncio.Queue[Incoming] = asyncio.Queue()
        self._stack = stack

    async def Exchange(self, request_iterator: Any, context: Any) -> None:
        stream = Incoming(context)
        self.incoming.put_nowait(stream)
        try:
            await stream.finish.wait()
        finally:
            stream.gone.set()

    async def dialled(self) -> Incoming:
        """Return the next stream that the node dials and keeps, with its hello read but not yet answered."""
        while True:
            stream = await self.incoming.get()
            if (batch := await stream.read()) is not EOF:
                assert batch.hello.node_id == self.other.id
                return stream

    async def dial(self) -> Any:
        """Open a stream to the node and send a hello."""
        channel = await self._stack.enter_async_context(grpc.aio.insecure_channel(self.other.address))
        call = raft_pb2_grpc.PeersStub(channel).Exchange()  # type: ignore[no-untyped-call]
        await call.write(self.hello())
        return call

    def hello(self) -> pb.PeerBatch:
        return hello(self.me, self.other.id)

    async def answered(self, call: Any) -> None:
        assert (await call.read()).hello.node_id == self.other.id

    def heartbeat(self, context: int) -> pb.PeerBatch:
        beat = pb.RaftMessage(type=7, from_node=self.me, to_node=self.other.id, context=context)  # type: ignore[arg-type]
        return pb.PeerBatch(messages=[beat])


@asynccontextmanager
async def pair(node: int, me: int) -> AsyncIterator[tuple[ManualPeer, PeerNode]]:
    """Set up the test as node `me`, and a real node `node` that has it as a member."""
    async with AsyncExitStack() as stack:
        real = PeerNode(node)
        manual = ManualPeer(me, real, stack)
        server = Server()
        raft_pb2_grpc.add_PeersServicer_to_server(manual, server)  # type: ignore[no-untyped-call]
        port = server.listen("127.0.0.1:0")
        await server.start()
        stack.push_async_callback(server.stop, 0)
        await real.start({node: real.address, me: f"127.0.0.1:{port}"})
        stack.push_async_callback(real.stop)
        yield manual, real


@pytest.fixture(autouse=True)
def long_timeouts(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the timeouts so long that none expires unless a test shortens it."""
    monkeypatch.setattr(transport, "YIELD_SECONDS", 50.0)


# ---- the node has the lower id: its own streams win --------------------------------------------------------


def test_the_lower_id_waits_for_the_answer_to_its_own_hello() -> None:
    async def work() -> None:
        async with pair(1, 2) as (manual, node):
            own = await manual.dialled()
            call = await manual.dial()
            reading = asyncio.create_task(call.read())
            await own.write(manual.hello())
            await until(lambda: node.transport.is_connected(2))
            link = node.transport._links[2]
            assert link.dialled
            assert not reading.done()
            call.cancel()  # like a peer that has accepted the lower id's hello
            await own.write(manual.heartbeat(5))
            await until(lambda: node.got)
            assert node.transport._links[2] is link and not link.closing.is_set()

    run(work())


def test_the_lower_id_accepts_the_other_stream_when_its_own_gets_no_response(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(transport, "YIELD_SECONDS", 0.1)

    async def work() -> None:
        async with pair(1, 2) as (manual, node):
            own = await manual.dialled()
            call = await manual.dial()
            await manual.answered(call)
            assert not node.transport._links[2].dialled
            await call.write(manual.heartbeat(5))
            await until(lambda: node.got)
            # The response arrives late. Both sides prefer the lower id's stream.
            await own.write(manual.hello())
            assert await call.read() is EOF
            assert await call.code() is grpc.StatusCode.OK
            assert node.transport._links[2].dialled
            assert len(node.accepted) == 2

    run(work())


def test_a_stream_that_is_dead_on_the_other_side_is_replaced(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transport, "YIELD_SECONDS", 0.1)

    async def work() -> None:
        async with pair(1, 2) as (manual, node):
            own = await manual.dialled()
            await own.write(manual.hello())
            await until(lambda: node.transport.is_connected(2))
            call = await manual.dial()  # like a node that lost the stream in a power cut
            await manual.answered(call)
            await own.gone.wait()
            await call.write(manual.heartbeat(6))
            await until(lambda: node.got)
            assert not node.transport._links[2].dialled

    run(work())


def test_a_cancelled_dial_leaves_the_lower_ids_stream_alone() -> None:
    async def work() -> None:
        async with pair(1, 2) as (manual, node):
            own = await manual.dialled()
            await own.write(manual.hello())
            await until(lambda: node.transport.is_connected(2))
            waits, left = asyncio.Event(), asyncio.Event()
            wait = node.transport._wait_for_outgoing

            async def watched(peer: int) -> None:
                waits.set()
                try:
                    await wait(peer)
                finally:
                    left.set()

            node.transport._wait_for_outgoing = watched  # type: ignore[method-assign]
            call = await manual.dial()
            await waits.wait()
            call.cancel()
            await left.wait()
            await own.write(manual.heartbeat(7))
            await until(lambda: node.got)
            assert len(node.accepted) == 1 and node.transport._links[2].dialled

    run(work())


def test_the_lower_id_dials_again_when_the_others_stream_ends(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transport, "YIELD_SECONDS", 0.1)

    async def work() -> None:
        async with pair(1, 2) as (manual, node):
            own = await manual.dialled()
            own.finish.set()  # the dialer is now backing off
            await until(lambda: node.transport.problems())
            call = await manual.dial()
            await manual.answered(call)
            call.cancel()
            own = await manual.dialled()
            await own.write(manual.hello())
            await until(lambda: any(link.dialled for link in node.transport._links.values()))

    run(work())


# ---- the node has the higher id: the peer's streams win ----------------------------------------------------


def test_the_higher_id_dials_when_it_has_something_to_send_and_not_before() -> None:
    async def work() -> None:
        async with pair(2, 1) as (manual, node):
            call = await manual.dial()
            await manual.answered(call)
            node.send(1, 4)
            assert (await call.read()).messages[0].context == 4
            assert manual.incoming.empty()
            call.cancel()
            await until(lambda: not node.transport.is_connected(1))
            assert manual.incoming.empty(), "the node must not dial when it has nothing to send"
            node.send(1, 5)
            stream = await manual.dialled()
            await stream.write(manual.hello())
            await until(lambda: node.transport.is_connected(1))
            node.send(1, 6)
            assert (await stream.read()).messages[0].context == 6

    run(work())


def test_the_higher_id_cancels_its_dial_in_favour_of_the_lower_ids() -> None:
    async def work() -> None:
        async with pair(2, 1) as (manual, node):
            node.send(1, 1)
            own = await manual.dialled()
            call = await manual.dial()
            await manual.answered(call)
            await own.gone.wait()
            node.send(1, 2)
            assert (await call.read()).messages[0].context == 2
            assert not node.transport._links[1].dialled and len(node.accepted) == 1
            assert node.transport.problems() == [], (
                "replacing a duplicate stream must not be reported as a problem"
            )

    run(work())


def test_the_lower_ids_stream_replaces_the_higher_ids() -> None:
    async def work() -> None:
        async with pair(2, 1) as (manual, node):
            node.send(1, 1)
            own = await manual.dialled()
            await own.write(manual.hello())
            await until(lambda: node.transport.is_connected(1))
            call = await manual.dial()
            await manual.answered(call)
            await own.gone.wait()
            assert not node.transport._links[1].dialled
            assert node.transport.problems() == []

    run(work())


# ---- two real nodes ----------------------------------------------------------------------------------------


def test_simultaneous_dials_settle_on_one_stream(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transport, "BACKOFF_SECONDS", (0.02, 0.05))

    async def work() -> None:
        async with Nodes(2) as nodes:
            one, two = nodes.nodes[1], nodes.nodes[2]
            for number in range(40):
                await nodes.connected(1, 2)
                older = one.transport._links[2], two.transport._links[1]
                for link in older:
                    link.closing.set()
                # Both dial as soon as they see that there is no link.
                one.transport._dialers[2].request_dial()
                two.transport._dialers[1].request_dial()
                await until(lambda older=older: older[0] is not one.transport._links.get(2))
                await until(lambda older=older: older[1] is not two.transport._links.get(1))
                await two.reaches(one, number)
                await one.reaches(two, number)
            await asyncio.sleep(0.2)  # any dial still in flight would have completed by now
            before = len(one.accepted) + len(two.accepted)
            await one.reaches(two, 1000)
            await two.reaches(one, 1001)
            ends = one.transport._links[2], two.transport._links[1]
            assert ends[0].dialled != ends[1].dialled
            assert ends[0].dialled != ends[1].dialled
            assert len(one.accepted) + len(two.accepted) == before

    run(work())


# ---- failing dials ---------------------------------------------------------------------------------------


def test_a_dialer_stops_even_if_its_attempt_ignores_cancellation(monkeypatch: pytest.MonkeyPatch) -> None:
    """grpc.aio can lose a cancellation, and node shutdown must not hang because of that."""
    monkeypatch.setattr(server_module, "WRITE_TIMEOUT_SECONDS", 0.05)

    async def work() -> None:
        begun, cancelled = asyncio.Event(), 0

        async def attempt(dialer: Dialer, stub: Any) -> bool:
            nonlocal cancelled
            begun.set()
            while cancelled < 2:
                try:
                    await asyncio.Event().wait()
                except asyncio.CancelledError:
                    cancelled += 1
            return True

        server = Server()
        address = f"127.0.0.1:{server.listen('127.0.0.1:0')}"
        await server.start()
        task = Dialer(2, address, attempt, lambda dialer, _reason: None, eager=True).start()
        await begun.wait()
        await server.stop(0)
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
        await asyncio.sleep(0)
        assert cancelled == 2

    run(work())


def test_a_slow_connection_succeeds_on_the_first_attempt() -> None:
    """The delay is 200 ms each way, as between continents or on an overloaded machine."""

    async def work() -> None:
        server = Server()
        port = server.listen("127.0.0.1:0")
        await server.start()

        async with (
            Proxy(f"127.0.0.1:{port}", delay_seconds=0.2) as slow,
            open_stream(slow.address, "/no/method", bytes) as call,
        ):
            with pytest.raises(grpc.aio.AioRpcError, match="UNIMPLEMENTED"):
                await asyncio.wait_for(call.read(), 10)
            assert call.connection.transport.get_extra_info("sockname") == slow.callers[0]
        await server.stop(0)

    run(work())


def test_each_dial_resolves_the_name_and_a_slow_lookup_does_not_block_a_link(names: FakeResolver) -> None:
    async def work() -> None:
        one, two = PeerNode(1), PeerNode(2)
        port = two.address.rpartition(":")[2]
        names.known = {("two", V4): [], ("two", V6): []}
        await one.start({1: one.address, 2: f"two:{port}"})
        await until(one.transport.problems)
        (problem,) = one.transport.problems()
        assert "cannot resolve two: Name or service not known" in problem.text
        names.known = {}
        query_count = len(names.queries)
        await until(lambda: len(names.queries) >= query_count + 2)
        assert not one.transport._has_outgoing(2), "an incoming stream must not have to wait for this dial"
        names.known = {("two", V4): ["127.0.0.1"], ("two", V6): []}
        names.unblocked.set()
        await two.start({2: two.address})
        await until(lambda: one.transport.is_connected(2))
        assert not one.transport.problems()
        await one.stop()
        await two.stop()

    run(work())
