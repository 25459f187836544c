"""A seeded fuzz test of the HTTP/2 code: broken frames and headers neither stop a node nor make it grow."""

from __future__ import annotations

import asyncio
import gc
import logging
import socket
import tracemalloc
from contextlib import closing, suppress
from importlib import import_module
from random import Random
from unittest.mock import Mock

import pytest
from raftstorage.ops.admin.members import list_members
from raftstorage.proto.transport import http2
from raftstorage.proto.transport.calls import EOF, Call, Connection

from tests.support.in_process import Nodes
from tests.support.polling import wait_for

pytestmark = pytest.mark.integration

#: Allows for caches and for the node's own activity.
MAX_GROWTH_BYTES = 64 << 10
TRACED_PACKAGES = ("raftstorage.proto", "raftstorage.node", "hpack")
PATHS = ["Admin/Identify", "Admin/Members", "Admin/Verify", "Storage/Session", "Storage/Calls", "Peers/Exchange"]
ODD_VALUES = ["", "0", "-1", "99999999H", "1n", "٣S", "\0", "\r\n", "é" * 200, "/", "%", "x" * 20_000]
ODD_NAMES = [":path", ":status", ":", "", "grpc-timeout", "grpc-encoding", "authorization", "raftstorage-session"]
EDGES = [0, 1, 2, 3, 16383, 16384, 65535, (1 << 24) - 1, (1 << 31) - 1, 1 << 31, (1 << 32) - 1]


def frame(kind: int, flags: int, stream: int, payload: bytes = b"") -> bytes:
    return len(payload).to_bytes(3) + bytes((kind, flags)) + stream.to_bytes(4) + payload


def make_header_block(random: Random) -> bytes:
    path = f"/raftstorage.v1.{random.choice(PATHS)}"
    headers = [(":method", "POST"), (":path", path), ("content-type", "application/grpc")]
    if random.random() < 0.4:
        headers += [(random.choice(ODD_NAMES), random.choice(ODD_VALUES)) for _ in range(random.randrange(1, 4))]
    if random.random() < 0.1:
        del headers[random.randrange(len(headers))]
    # HPACK: an index of 0, an endless integer, a huge table, bad Huffman code, and a value repeated by reference.
    odd = [
        b"\x80",
        b"\xff" * 40,
        b"\x3f\xff\xff\x7f",
        b"\0\x83\xff\xff\xff\0",
        b"\x40\1a\x7e" + b"x" * 126 + b"\xbe" * 900,
    ]
    return http2.encode_headers(headers) + (random.choice(odd) if random.random() < 0.1 else b"")


def make_call(random: Random, stream: int) -> list[bytes]:
    block = make_header_block(random)
    if cut := random.choice([0, 0, random.randrange(len(block))]):
        frames = [frame(http2.HEADERS, 0, stream, block[:cut]), frame(http2.CONTINUATION, 4, stream, block[cut:])]
    else:
        frames = [frame(http2.HEADERS, random.choice([4, 4, 4, 5]), stream, block)]
    message = random.randbytes(random.choice([0, 0, 3, 300]))
    length = random.choice(EDGES) if random.random() < 0.2 else len(message)
    prefix = bytes([random.random() < 0.05]) + length.to_bytes(4)
    return [*frames, frame(http2.DATA, random.randrange(2), stream, prefix + message)]


def make_odd_frame(random: Random, last_stream: int) -> bytes:
    number = random.choice(EDGES).to_bytes(4)
    setting = random.randrange(8).to_bytes(2) + number
    kind, payload = random.choice([
        (http2.RST_STREAM, number), (http2.WINDOW_UPDATE, number), (http2.SETTINGS, setting),
        (http2.PING, number * 2), (http2.GOAWAY, number * 2),
        (random.randrange(12), random.randbytes(random.randrange(12))),
    ])  # fmt: skip
    stream = random.choice([0, 0, last_stream, last_stream, random.choice(EDGES)])
    return frame(kind, random.choice([0, 0, 0, 1, 8, 0x2D, random.randrange(256)]), stream, payload)


def make_conversation(random: Random) -> bytes:
    """Return the bytes of one connection. Most frames are valid, so that the faults reach every state."""
    frames = [http2.PREFACE, frame(http2.SETTINGS, 0, 0)]
    for stream in range(1, random.randrange(2, 16), 2):
        frames += make_call(random, stream)
        if random.random() < 0.4:
            frames.insert(len(frames) - random.randrange(2), make_odd_frame(random, stream))
    data = bytearray(b"".join(frames))
    for _ in range(random.choice([0, 0, 1, 3])):
        data[random.randrange(len(data))] = random.randrange(256)
    return bytes(data[: random.randrange(len(data))] if random.random() < 0.1 else data)


def converse(address: tuple[str, int], random: Random) -> None:
    data = make_conversation(random)
    with socket.create_connection(address, timeout=60) as sock, suppress(ConnectionError):
        while data:
            data = data[sock.send(data[: random.choice([7, 100, len(data)])]) :]
        with suppress(OSError):  # the node has already closed the connection
            sock.shutdown(socket.SHUT_WR)
        while sock.recv(1 << 16):
            pass


@pytest.mark.parametrize("connections", [300, pytest.param(3000, marks=pytest.mark.thorough)])
def test_broken_frames_and_headers_neither_stop_a_node_nor_make_it_grow(connections, rng, tmp_path, caplog):
    with closing(Nodes(tmp_path, count=1)) as nodes:
        address, server = (
            ("127.0.0.1", int(nodes.addresses.rpartition(":")[2])),
            nodes.nodes[1]._server._servers[0],
        )

        def fuzz(count: int) -> int:
            """Return the memory that the product has allocated and kept."""
            for _ in range(count):
                converse(address, rng)
            wait_for(lambda: not (server._connections or server._serving or server._handshake_tasks), "idleness")
            assert [each.getMessage() for each in caplog.records if each.levelno >= logging.ERROR] == []
            caplog.clear()
            gc.collect()
            own = [tracemalloc.Filter(True, f"{import_module(name).__path__[0]}/*") for name in TRACED_PACKAGES]
            return sum(each.size for each in tracemalloc.take_snapshot().filter_traces(own).traces)

        tracemalloc.start()
        try:
            before = fuzz(50)
            assert before, "no allocation was attributed to these packages"
            assert fuzz(connections) - before < MAX_GROWTH_BYTES
        finally:
            tracemalloc.stop()
        assert list_members([nodes.addresses], 60).leader_id == 1


#: By the side that receives them, frames that end stream 1.
ENDINGS = {
    "server, reset": frame(http2.RST_STREAM, 0, 1, bytes(4)),
    "server, compressed message": frame(http2.DATA, 0, 1, b"\1" + bytes(4)),
    "server, incomplete message": frame(http2.DATA, 1, 1, bytes(3)),
    "client, reset": frame(http2.RST_STREAM, 0, 1, bytes(4)),
    "client, compressed message": frame(http2.DATA, 0, 1, b"\1" + bytes(4)),
    "client, trailers": frame(http2.HEADERS, 5, 1, http2.encode_headers([("grpc-status", "0")])),
    "client, GOAWAY": frame(http2.GOAWAY, 0, 0, bytes(8)),
}


@pytest.mark.parametrize("ending", ENDINGS)
def test_a_call_ends_if_a_broken_frame_follows_its_last_frame_in_one_read(ending):
    async def work():
        wire = http2.Http2Connection(is_server=ending.startswith("server"), max_message_bytes=100)
        connection = Connection(wire, lambda connection, stream, headers: Call(connection, stream, bytes))
        connection.transport = Mock()
        if ending.startswith("server"):
            headers = frame(http2.HEADERS, 4, 1, http2.encode_headers([(":path", "/")]))
            connection.data_received(http2.PREFACE + frame(http2.SETTINGS, 0, 0) + headers)
        else:
            stream = wire.start_stream([(":path", "/")])
            stream.call = Call(connection, stream, bytes)
            connection.data_received(frame(http2.SETTINGS, 0, 0))
        call = wire.streams[1].call
        connection.data_received(ENDINGS[ending] + frame(http2.PING, 0, 0))
        connection.transport.abort.assert_called_once()
        connection.connection_lost(None)
        async with asyncio.timeout(10):
            assert await call.next_message() is EOF

    asyncio.run(work())
