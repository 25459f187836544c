"""A relay passes every byte in order, and buffers little for a reader that does not read."""

from __future__ import annotations

import asyncio
import os
from contextlib import closing, suppress

import pytest
from raftstorage.node.rpc.limits import message_limit
from raftstorage.node.rpc.relay import RelayService
from raftstorage.node.rpc.server import Server
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.transport.relay import MAX_CHUNK_BYTES, Route

from tests.support.channels import open_relay

#: More than the kernel and the flow-control windows can hold.
TOTAL_BYTES = 96 << 20


@pytest.mark.parametrize("slow_reader", ["caller", "member"])
def test_a_slow_reader_blocks_the_writer_and_loses_nothing(slow_reader):
    block = os.urandom(MAX_CHUNK_BYTES)

    async def run():
        accepted = asyncio.Queue()
        member = await asyncio.start_server(lambda *streams: accepted.put_nowait(streams), "127.0.0.1", 0)
        address = f"127.0.0.1:{member.sockets[0].getsockname()[1]}"
        server = Server(message_limit=message_limit)
        RelayService(server, lambda: {2: address}, is_enabled=True)
        route = Route(f"127.0.0.1:{server.listen('127.0.0.1:0')}", 2, address)
        await server.start()
        async with open_relay(route, None) as call:
            reader, writer = await accepted.get()

            async def write():
                if slow_reader == "member":
                    await call.write(pb.RelayChunk(data=block))
                else:
                    writer.write(block)
                    await writer.drain()

            count = 0
            with closing(member), closing(writer):
                with suppress(TimeoutError):
                    while count * len(block) < TOTAL_BYTES:
                        count += 1
                        await asyncio.wait_for(write(), 0.5)
                assert count * len(block) < TOTAL_BYTES
                received = bytearray()
                while len(received) < count * len(block):
                    received += await reader.read(1 << 20) if slow_reader == "member" else (await call.read()).data
                assert received == block * count
        await server.stop()

    asyncio.run(run())
