"""Network partitions for drills: each node connects to its peers through its own HTTP CONNECT proxy.

Each proxy belongs to one node and learns the destination from the CONNECT request, so it knows both ends of every
connection. Across a partition it forwards no data, on either existing or new connections. The connections stay
open, as when a cable is unplugged. This does not require root.
"""

from __future__ import annotations

import asyncio
import contextlib
import threading
from collections.abc import Collection

from raftstorage.proto.addresses import split_address

_HOST = "127.0.0.1"
_CHUNK_BYTES = 1 << 16
_CONNECTED = b"HTTP/1.1 200 Connection established\r\n\r\n"


class Network:
    """The proxies of all nodes. They run while this context manager is active."""

    def __init__(self) -> None:
        self._names: dict[str, str] = {}  # advertised address -> node name
        self._proxies: dict[str, str] = {}  # node name -> proxy address
        self._isolated: frozenset[str] = frozenset()
        self._changed = asyncio.Event()
        self._loop: asyncio.AbstractEventLoop
        self._thread: threading.Thread

    def __enter__(self) -> Network:
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, name="raftstorage-drill-wires")
        self._thread.start()
        return self

    def __exit__(self, *exception: object) -> None:
        try:
            asyncio.run_coroutine_threadsafe(self._cancel_tasks(), self._loop).result()
        finally:
            self._loop.call_soon_threadsafe(self._loop.stop)
            self._thread.join()
            self._loop.close()

    def start_proxy(self, name: str, address: str) -> str:
        """Start a node's proxy if needed, and return its host:port. `address` is where peers reach that node."""
        return asyncio.run_coroutine_threadsafe(self._open(name, address), self._loop).result()

    def partition(self, names: Collection[str]) -> None:
        """Isolate the named nodes from all other nodes, but not from each other. No names ends the partition."""
        asyncio.run_coroutine_threadsafe(self._set_partition(frozenset(names)), self._loop).result()

    async def _open(self, name: str, address: str) -> str:
        self._names[address] = name
        if name not in self._proxies:

            async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
                with contextlib.suppress(OSError, EOFError, ValueError, asyncio.LimitOverrunError):
                    await self._serve(name, reader, writer)
                writer.close()

            server = await asyncio.start_server(serve, _HOST, 0)
            self._proxies[name] = f"{_HOST}:{server.sockets[0].getsockname()[1]}"
        return self._proxies[name]

    async def _cancel_tasks(self) -> None:
        others = asyncio.all_tasks() - {asyncio.current_task()}
        for task in others:
            task.cancel()
        await asyncio.gather(*others, return_exceptions=True)

    async def _set_partition(self, cut: frozenset[str]) -> None:
        self._isolated = cut
        changed, self._changed = self._changed, asyncio.Event()
        changed.set()

    async def _wait_until_connected(self, one: str, other: str) -> None:
        while (one in self._isolated) != (other in self._isolated):
            await self._changed.wait()

    async def _serve(self, name: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        request = await reader.readuntil(b"\r\n\r\n")
        address = request.split(b" ", 2)[1].decode()
        other = self._names.get(address, name)  # addresses that are not nodes are always reachable
        await self._wait_until_connected(name, other)
        host, port = split_address(address)
        far_reader, far_writer = await asyncio.open_connection(host, port)
        writer.write(_CONNECTED)
        try:
            async with asyncio.TaskGroup() as both:
                both.create_task(self._forward(reader, far_writer, name, other))
                both.create_task(self._forward(far_reader, writer, name, other))
        except* (OSError, EOFError):
            pass
        finally:
            far_writer.close()

    async def _forward(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, one: str, other: str
    ) -> None:
        while data := await reader.read(_CHUNK_BYTES):
            await self._wait_until_connected(one, other)
            writer.write(data)
            await writer.drain()
        raise EOFError  # makes the task group cancel the other direction too
