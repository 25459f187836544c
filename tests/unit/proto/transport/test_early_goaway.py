"""The client gets a server's SETTINGS immediately, and the later frames only after its first call."""

import asyncio

import pytest
from raftstorage.proto.transport.early_goaway import GoawayGate
from raftstorage.proto.transport.http2 import GOAWAY, HEADERS, SETTINGS


def make_frame(kind, size):
    return size.to_bytes(3) + bytes([kind]) + bytes(5) + bytes([HEADERS]) * size


def split(data, size):
    return [data[start : start + size] for start in range(0, len(data), size)]


@pytest.mark.parametrize("read_bytes", [1, 2, 7, 21, 1000])
@pytest.mark.parametrize("has_call", [True, False], ids=["call", "close"])
def test_a_goaway_waits_for_the_first_call(read_bytes, has_call):
    settings, goaway, received = make_frame(SETTINGS, 12), make_frame(GOAWAY, 8), bytearray()

    async def receive(data):
        received.extend(data)

    async def serve(gate):
        for data in split(settings + goaway, read_bytes):
            await gate.send_to_client(data, receive)

    async def work():
        server = asyncio.create_task(serve(gate := GoawayGate()))
        for data in split(bytes(24) + settings + make_frame(SETTINGS, 0), read_bytes):
            gate.record_client_bytes(data)
            await asyncio.sleep(0)
        assert received == settings
        if has_call:
            for data in split(make_frame(HEADERS, 5), read_bytes):
                gate.record_client_bytes(data)
        else:
            gate.open()
        await asyncio.wait_for(server, 30)

    asyncio.run(work())
    assert received == settings + goaway
