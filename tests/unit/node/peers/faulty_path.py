"""A TCP proxy that injects the faults of a network path."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

import pytest
from raftstorage.node.peers import handshake, liveness, snapshots, stream


class FaultyPath:
    """Forwards connections from `address` to `target`.

    Attributes:
        connections: The number of connections accepted so far.
        used: The numbers of the connections that have carried data.
        max_packet_bytes: A connection stalls at the first larger write, as TCP does at a lost packet.
        bytes_per_second: The rate of each direction of a connection, or 0 for no limit.
    """

    def __init__(self, target: str) -> None:
        self.address = ""
        self.connections = 0
        self.used: set[int] = set()
        self.max_packet_bytes = 1 << 30
        self.bytes_per_second = 0
        self._target = target
        self._stalled = {"up": 0, "down": 0}  # connections up to this number have stalled
        self.tasks: set[asyncio.Task[None] | None] = set()

    def stall(self, *directions: str) -> None:
        """Stop forwarding the existing connections, without closing them. "up" is towards the target."""
        self._stalled |= dict.fromkeys(directions, self.connections)

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.tasks.add(asyncio.current_task())
        self.connections += 1
        number, (host, port) = self.connections, self._target.split(":")
        try:
            far_reader, far_writer = await asyncio.open_connection(host, port)
        except OSError:
            writer.close()
            return
        try:
            with suppress(asyncio.CancelledError):
                await asyncio.gather(
                    self._forward(reader, far_writer, number, "up"),
                    self._forward(far_reader, writer, number, "down"),
                )
        finally:
            writer.transport.abort()
            far_writer.transport.abort()

    async def _forward(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, number: int, way: str
    ) -> None:
        with suppress(OSError):
            while True:
                data = await reader.read(self.bytes_per_second // 100 or 1 << 16)
                if number <= self._stalled[way] or len(data) > self.max_packet_bytes:
                    await asyncio.Event().wait()
                if not data:
                    break
                self.used.add(number)
                writer.write(data)
                await writer.drain()
                await asyncio.sleep(0.01 if self.bytes_per_second else 0)
        writer.close()


@asynccontextmanager
async def faulty_path(target: str) -> AsyncIterator[FaultyPath]:
    path = FaultyPath(target)
    server = await asyncio.start_server(path.serve, "127.0.0.1", 0)
    path.address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
    try:
        yield path
    finally:
        server.close()
        tasks = [task for task in path.tasks if task is not None]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


def shorten_deadlines(monkeypatch: pytest.MonkeyPatch) -> None:
    """Divide the intervals of keepalives and of their checks by ten."""
    for module in (handshake, snapshots, stream):
        monkeypatch.setattr(module, "KEEPALIVE_SECONDS", liveness.KEEPALIVE_SECONDS / 10)
    for name in ("OVERDUE_SECONDS", "GRACE_SECONDS", "CHECK_INTERVAL_SECONDS"):
        monkeypatch.setattr(liveness, name, getattr(liveness, name) / 10)
    for name in ("STATUS_INTERVAL_SECONDS", "TIME_INTERVAL_SECONDS"):
        monkeypatch.setattr(stream, name, getattr(stream, name) / 10)
