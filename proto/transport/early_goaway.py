"""Keeps an early GOAWAY from grpcio until grpcio can handle it.

grpcio 1.86 misses a GOAWAY that closely follows the server's SETTINGS, as from a node that is stopping. It then
retries its call forever, and allocates hundreds of megabytes per second.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from raftstorage.proto.transport.http2 import HEADERS

_PREFACE_BYTES, _FRAME_HEADER_BYTES = 24, 9


def _find_frame_end(data: bytes, start: int) -> int:
    """Return where the frame at `start` ends. If its header is incomplete, the result is beyond `data`."""
    return start + _FRAME_HEADER_BYTES + int.from_bytes(data[start : start + 3])


class GoawayGate:
    """Holds back what follows the server's first frame, until the client has sent its first call."""

    def __init__(self) -> None:
        self._opened = asyncio.Event()
        self._from_client = b""
        self._from_server = b""

    def open(self) -> None:
        self._opened.set()

    def record_client_bytes(self, data: bytes) -> None:
        """Open the gate if the client has begun a HEADERS frame."""
        if self._opened.is_set():
            return
        self._from_client += data
        start = _PREFACE_BYTES
        while start + _FRAME_HEADER_BYTES <= len(self._from_client):
            if self._from_client[start + 3] == HEADERS:
                self.open()
                return
            start = _find_frame_end(self._from_client, start)

    async def send_to_client(self, data: bytes, send: Callable[[bytes], Awaitable[None]]) -> None:
        """Pass the server's next bytes to `send`."""
        if not self._opened.is_set():
            passed = len(self._from_server)
            self._from_server += data
            allowed = _find_frame_end(self._from_server, 0) - passed
            if allowed < len(data):
                await send(data[:allowed])
                await self._opened.wait()
                data = data[allowed:]
        await send(data)
