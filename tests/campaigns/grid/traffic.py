"""Counts the requests and round trips of this process, by reading what it passes to TLS.

The counts depend only on the wire protocol, so they mean the same in every release, and exclude the bystanders.
A round trip is a request that follows a response. Keepalive probes depend on the clock, and do not count.
"""

from __future__ import annotations

import mmap
import ssl
import struct
import threading
from contextlib import suppress
from pathlib import Path

from google.protobuf.message import DecodeError
from raftstorage.proto import storage_pb2 as pb

_COUNTS = struct.Struct("2q")
_PREFACE_BYTES, _FRAME_HEADER_BYTES, _MESSAGE_HEADER_BYTES = 24, 9, 5
_DATA_FRAME = 0
#: A larger message counts as one request, and is not copied.
_MAX_PARSED_BYTES = 128 << 10


def count_requests(message: bytes) -> int:
    """Return the number of requests in a session's batch. Any other message is one request."""
    with suppress(DecodeError):
        kinds = [request.WhichOneof("call") for request in pb.RequestBatch.FromString(message).requests]
        if kinds:
            return sum(kind != "ping" for kind in kinds)
    return 1


class _MessageReader:
    """Finds the requests in the data of one gRPC call."""

    def __init__(self) -> None:
        self._buffer = bytearray()
        self._skipped_bytes = 0

    def read(self, data: bytes) -> int:
        skipped = min(self._skipped_bytes, len(data))
        self._skipped_bytes -= skipped
        self._buffer += data[skipped:]
        count = 0
        while len(self._buffer) >= _MESSAGE_HEADER_BYTES:
            end = _MESSAGE_HEADER_BYTES + int.from_bytes(self._buffer[1:_MESSAGE_HEADER_BYTES])
            if end > _MAX_PARSED_BYTES:
                self._skipped_bytes = max(0, end - len(self._buffer))
                count += 1
            elif end <= len(self._buffer):
                count += count_requests(bytes(self._buffer[_MESSAGE_HEADER_BYTES:end]))
            else:
                break
            del self._buffer[:end]
        return count


class RequestReader:
    """Finds the requests in what a client writes to one HTTP/2 connection."""

    def __init__(self) -> None:
        self._buffer = bytearray()
        self._start = _PREFACE_BYTES
        self._calls: dict[bytes, _MessageReader] = {}

    def read(self, data: bytes) -> int:
        """Return the number of further requests."""
        buffer, count = self._buffer, 0
        buffer += data
        while (payload := self._start + _FRAME_HEADER_BYTES) <= len(buffer):
            header = bytes(buffer[self._start : payload])
            end = payload + int.from_bytes(header[:3])
            if end > len(buffer):
                break
            if header[3] == _DATA_FRAME:
                count += self._calls.setdefault(header[5:], _MessageReader()).read(buffer[payload:end])
            del buffer[:end]
            self._start = 0
        return count


class TrafficCounter:
    """Keeps the counts in the file `path`, so that they outlast a kill. Create it before the first connection."""

    def __init__(self, path: Path) -> None:
        path.write_bytes(bytes(_COUNTS.size))
        with path.open("r+b") as file:
            self._counts = mmap.mmap(file.fileno(), 0)
        self._lock = threading.Lock()
        self._has_response = True
        ssl.SSLContext.sslobject_class = self._instrument(ssl.SSLObject, "write")
        ssl.SSLContext.sslsocket_class = self._instrument(ssl.SSLSocket, "send")

    def reset(self) -> None:
        with self._lock:
            _COUNTS.pack_into(self._counts, 0, 0, 0)

    def _instrument(self, base: type, write_name: str) -> type:
        def write(connection, data, *arguments):
            size = getattr(base, write_name)(connection, data, *arguments)
            reader = vars(connection).setdefault("request_reader", RequestReader())
            self._record_requests(reader.read(memoryview(data)[:size]))
            return size

        def read(connection, *arguments):
            result = base.read(connection, *arguments)
            self._has_response = True
            return result

        return type(base.__name__, (base,), {write_name: write, "read": read})

    def _record_requests(self, count: int) -> None:
        if count:
            with self._lock:
                requests, round_trips = _COUNTS.unpack(self._counts)
                _COUNTS.pack_into(self._counts, 0, requests + count, round_trips + self._has_response)
                self._has_response = False


def read_counts(path: Path) -> tuple[int, int]:
    """Return the requests and the round trips that a `TrafficCounter` has recorded."""
    return _COUNTS.unpack(path.read_bytes())
