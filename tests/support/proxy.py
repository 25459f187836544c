"""A TCP proxy that injects the faults of a network path.

The kernel completes every TCP handshake, so a refused connection is accepted and then closed. The proxy does not
pass on a half-close: after the last byte from one side, it closes the other side entirely.
"""

from __future__ import annotations

import asyncio
import math
import threading
import time
from collections import deque
from collections.abc import Callable, Coroutine, Iterator
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, field
from typing import Any, Literal, Self

#: "up" is from the caller to the target.
DIRECTIONS = "up", "down"
MAX_READ_BYTES = 1 << 16
#: With this `buffer_bytes`, a sender does not notice that the path is slow.
LARGE_BUFFER_BYTES = 8 << 20


@dataclass
class _Connection:
    number: int
    writers: list[asyncio.StreamWriter]
    stalled: set[str]

    def close(self, abort: bool = False) -> None:
        for writer in self.writers:
            if abort and writer.transport.get_write_buffer_size():
                writer.transport.abort()
            writer.close()


class Link:
    """A rate that all connections and both directions of several proxies share. Any thread may use it."""

    #: A transfer may use the time that has passed by up to this much, so that late timers do not lower the rate.
    MAX_CREDIT_SECONDS = 0.05

    def __init__(self, bytes_per_second: int) -> None:
        self.bytes_per_second = bytes_per_second
        self._free_at = 0.0
        self._lock = threading.Lock()

    def reserve(self, size: int) -> float:
        """Queue `size` bytes, and return the seconds until they have passed."""
        with self._lock:
            now = time.monotonic()
            self._free_at = max(self._free_at, now - self.MAX_CREDIT_SECONDS) + size / self.bytes_per_second
            return self._free_at - now


@dataclass(eq=False)
class Proxy:
    """Forwards connections from `address` to `target`, in the current event loop: `async with Proxy(target)`.

    Any thread may set the attributes. Only the loop's thread may call the methods.
    """

    #: HOST:PORT, or a function that returns it for each new connection.
    target: str | Callable[[], str]
    port: int = 0
    host: str = "127.0.0.1"
    new_connections: Literal["forward", "refuse", "stall"] = "forward"
    #: A stalled direction delivers neither data nor a close. "block" stops reading, so that the sender's buffers
    #: fill. "discard" keeps reading, and notices a reset. "black hole" keeps reading, and hides a reset too.
    stall_mode: Literal["block", "discard", "black hole"] = "block"
    #: By direction. The first larger read stalls that direction, as a packet does that exceeds the path's MTU.
    max_packet_bytes: dict[str, int] = field(default_factory=dict)
    #: The one-way latency, which does not limit the bandwidth.
    delay_seconds: float = 0.0
    #: The rate of each direction of a connection, or 0 for no limit.
    bytes_per_second: int = 0
    #: A rate for all connections together, which replaces `bytes_per_second`.
    link: Link | None = None
    #: At a limited rate, the data of up to this interval is delivered in one write.
    burst_seconds: float = 0.01
    #: The proxy receives up to twice this amount from each side ahead of what it has forwarded.
    buffer_bytes: int = MAX_READ_BYTES

    def __post_init__(self) -> None:
        #: The source address of each accepted connection. Connections are numbered from 1 in this order.
        self.callers: list[tuple[str, int]] = []
        #: The numbers of the connections that have carried data.
        self.used: set[int] = set()
        self._open: dict[asyncio.Task[None], _Connection] = {}
        self._unpaused = asyncio.Event()
        self._unpaused.set()

    @property
    def address(self) -> str:
        return f"{self.host}:{self.port}"

    @property
    def connections(self) -> int:
        """The number of connections accepted so far."""
        return len(self.callers)

    async def start(self) -> None:
        self._server = await asyncio.start_server(self._accept, self.host, self.port, limit=self.buffer_bytes)
        self.port = self._server.sockets[0].getsockname()[1]

    async def stop(self) -> None:
        self.new_connections = "refuse"  # the loop may have accepted a connection that `_accept` has not seen
        # Stop accepting, and let asyncio create the transports of such connections. On a closed server, that fails
        # in Python 3.13 with an unraisable exception, for which pytest would fail an unrelated test.
        for listener in self._server.sockets:
            asyncio.get_running_loop().remove_reader(listener.fileno())
        await asyncio.sleep(0)
        self._server.close()
        await self.disconnect(abort=True)

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.stop()

    def stall(self, *directions: str) -> None:
        """Stall the existing connections permanently, in these directions or in both."""
        for connection in self._open.values():
            connection.stalled.update(directions or DIRECTIONS)

    async def disconnect(self, *, after: int = 0, abort: bool = False) -> None:
        """Close the connections with a number above `after`. `abort` drops the data that waits for a socket."""
        tasks = [task for task, connection in self._open.items() if connection.number > after]
        for task in tasks:
            task.cancel()
            self._open[task].close(abort)
        await asyncio.gather(*tasks, return_exceptions=True)

    def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Register the connection without yielding, so that no fault misses it while the target is dialled."""
        self.callers.append(writer.get_extra_info("peername"))
        if self.new_connections == "refuse":
            writer.close()
            return
        stalled = set(DIRECTIONS if self.new_connections == "stall" else ())
        connection = _Connection(self.connections, [writer], stalled)
        task = asyncio.create_task(self._serve(connection, reader, writer))
        self._open[task] = connection
        task.add_done_callback(self._open.pop)

    async def _serve(
        self, connection: _Connection, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        with closing(connection), suppress(OSError):
            host, _, port = (self.target() if callable(self.target) else self.target).rpartition(":")
            target_reader, target_writer = await asyncio.open_connection(host, int(port), limit=self.buffer_bytes)
            connection.writers.append(target_writer)
            await asyncio.gather(
                self._forward(connection, "up", reader, target_writer),
                self._forward(connection, "down", target_reader, writer),
            )

    async def _forward(
        self, connection: _Connection, direction: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        in_flight: deque[bytes] = deque()  # keeps the order even if two timers have the same deadline

        def deliver() -> None:
            data = in_flight.popleft()
            if not writer.is_closing():  # uvloop would raise RuntimeError
                self.used.add(connection.number)
                writer.write(data)

        async def is_passable() -> bool:
            if direction in connection.stalled and self.stall_mode == "block":
                await asyncio.Event().wait()
            return direction not in connection.stalled

        try:
            while data := await reader.read(MAX_READ_BYTES):
                if len(data) > self.max_packet_bytes.get(direction, MAX_READ_BYTES):
                    connection.stalled.add(direction)
                while data:
                    burst, data = await self._take_burst(data)
                    if await is_passable():
                        in_flight.append(burst)
                        if self.delay_seconds:
                            asyncio.get_running_loop().call_later(self.delay_seconds, deliver)
                        else:
                            deliver()
                        await writer.drain()
            while in_flight:  # noqa: ASYNC110 - the close is delayed like the data before it
                await asyncio.sleep(self.delay_seconds)
            if await is_passable():
                writer.close()
        except OSError:
            if direction not in connection.stalled or self.stall_mode != "black hole":
                writer.close()

    async def _take_burst(self, data: bytes) -> tuple[bytes, bytes]:
        """Wait until the start of `data` may be sent. Return that start and the rest."""
        size = len(data)
        if link := self.link:
            size = min(size, math.ceil(link.bytes_per_second * self.burst_seconds))
            await asyncio.sleep(link.reserve(size))
        elif rate := self.bytes_per_second:
            size = min(size, math.ceil(rate * self.burst_seconds))
            await asyncio.sleep(size / rate)
        await self._unpaused.wait()
        return data[:size], data[size:]


class ThreadedProxy(Proxy):
    """A proxy that runs in its own thread until `close`. Other threads call the methods below."""

    def __post_init__(self) -> None:
        super().__post_init__()
        self._spared = 0
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True)
        self._thread.start()
        self._run(self.start())

    def _run(self, work: Coroutine[Any, Any, object]) -> None:
        asyncio.run_coroutine_threadsafe(work, self._loop).result(60)

    def spare_existing_connections(self) -> None:
        """Exempt the existing connections from `cut`. They stand for clients at the target's own site."""
        self._spared = self.connections

    def cut(self) -> None:
        """Close the connections, and refuse new connections until `reconnect` is called."""
        self.new_connections = "refuse"
        self._run(self.disconnect(after=self._spared))

    def reconnect(self) -> None:
        self.new_connections = "forward"

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Hold back the data of all connections until the block ends."""
        self._loop.call_soon_threadsafe(self._unpaused.clear)
        self._run(asyncio.sleep(0))  # returns once the pause has begun
        try:
            yield
        finally:
            self._loop.call_soon_threadsafe(self._unpaused.set)

    def close(self) -> None:
        self._run(self.stop())
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()
