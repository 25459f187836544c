"""Harnesses for HTTP/2 and gRPC framing. An input is a read size, and the bytes that follow a call's headers."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import accumulate
from pathlib import Path
from typing import Any

from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.events import DataReceived
from raftstorage.proto.transport.http2 import MESSAGE_OFFSET, MESSAGE_RECEIVED, Http2Connection, Http2Error

from tests.campaigns.fuzz.harness import Harness

HEADERS = [(":method", "POST"), (":scheme", "http"), (":path", "/a"), (":authority", "node")]
MESSAGE = b"abc"
#: With this read size, the messages at the start of a seed take the fast path.
SEED_READ_SIZE = bytes([MESSAGE_OFFSET + len(MESSAGE)])
#: The kind, stream id and value of an event.
Event = tuple[int, int | None, Any]


def create_connection(*, is_server: bool) -> Http2Connection:
    return Http2Connection(is_server=is_server, max_message_bytes=5000, clock=lambda: 0.0)


def take_output(connection: Http2Connection) -> bytes:
    data = b"".join(connection.outgoing)
    connection.outgoing.clear()
    return data


def add_prefix(message: bytes) -> bytes:
    return b"\0" + len(message).to_bytes(4) + message


def write_proxy_frames() -> list[bytes]:
    """Return frames that only other implementations send: padding, priorities, and compressed headers."""
    proxy = H2Connection()
    proxy.initiate_connection()
    proxy.send_headers(1, HEADERS)
    proxy.encoder = type(proxy.encoder)()  # the receiver gets our own first headers, which fill no HPACK table
    proxy.encoder.header_table_size = 1024
    proxy.data_to_send()
    frames = []
    for send in (
        lambda: proxy.send_data(1, add_prefix(MESSAGE)[:3], pad_length=2),
        lambda: proxy.send_data(1, add_prefix(MESSAGE)[3:]),
        lambda: proxy.ping(bytes(8)),
        lambda: proxy.send_headers(3, HEADERS, priority_weight=3),
        lambda: proxy.update_settings({4: 5}),
        lambda: proxy.increment_flow_control_window(9, 1),
    ):
        send()
        frames.append(proxy.data_to_send())
    return frames


class _Endpoint(Harness):
    """The events do not depend on how the bytes are split into reads."""

    modules = "proto.transport.http2", "proto.transport.message_buffer"
    allowed_errors = ()  # an Http2Error is a result, whose code is compared too
    _is_server: bool
    _opening: bytes

    def check(self, data: bytes) -> bool:
        size, data = int.from_bytes(data[:1]) or 1, data[1:]
        events, code = self._receive([data])
        reads = (data[at : at + size] for at in range(0, len(data), size))
        assert self._receive(reads) == (events, code), "the events depend on the read size"
        if code is None and self._is_server:
            compare_with_h2(self._opening + data, events)
        return code is None

    def _receive(self, reads: Iterable[bytes]) -> tuple[list[Event], int | None]:
        """Return the events of a new connection, and the code of its error."""
        connection = create_connection(is_server=self._is_server)
        if not self._is_server:
            connection.start_stream(HEADERS)
        connection.receive(self._opening)
        events, code = [], None
        try:
            for data in reads:
                if stream := connection.receive_single_message(data):
                    events.append((MESSAGE_RECEIVED, stream, data[MESSAGE_OFFSET:]))
                else:
                    events += connection.receive(data)
        except Http2Error as error:
            events += error.events
            code = error.code
        return [(kind, stream and stream.stream_id, value) for kind, stream, value in events], code


def compare_with_h2(data: bytes, events: list[Event]) -> None:
    """Check a server's messages against h2's data. Only we read partial frames, and only h2 partial messages."""
    messages = [(stream_id, value) for kind, stream_id, value in events if kind == MESSAGE_RECEIVED]
    if not messages:
        return
    server = H2Connection(H2Configuration(client_side=False, validate_inbound_headers=False))
    server.initiate_connection()
    try:
        received = [event for event in server.receive_data(data) if isinstance(event, DataReceived)]
    except Exception:  # h2 is stricter
        return
    for stream_id in dict(messages):
        ours = b"".join(add_prefix(message) for each, message in messages if each == stream_id)
        theirs = b"".join(event.data for event in received if event.stream_id == stream_id)
        assert ours.startswith(theirs) or theirs.startswith(ours), "the messages differ from h2's data"


class Requests(_Endpoint):
    """What a server receives."""

    _is_server = True

    def __init__(self, directory: Path) -> None:
        client = create_connection(is_server=False)
        stream = client.start_stream(HEADERS)
        self._opening = take_output(client)
        client.send(stream, MESSAGE)
        client.send(stream, MESSAGE)
        client.end_stream(stream)
        client.reset(client.start_stream(HEADERS))
        client.send_goaway()
        self.seeds = [SEED_READ_SIZE + each for each in (take_output(client), *accumulate(write_proxy_frames()))]


class Responses(_Endpoint):
    """What a client receives."""

    _is_server = False

    def __init__(self, directory: Path) -> None:
        client, server = create_connection(is_server=False), create_connection(is_server=True)
        client.start_stream(HEADERS)
        ((_, stream, _),) = server.receive(take_output(client))
        server.send_headers(stream, [(":status", "200")])
        self._opening = take_output(server)
        server.send(stream, MESSAGE)
        server.send(stream, MESSAGE)
        server.end_stream(stream, [("grpc-status", "0")])
        server.send_goaway(reason="shutting down")
        self.seeds = [SEED_READ_SIZE + take_output(server)]
