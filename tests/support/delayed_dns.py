"""Simulates DNS names that resolve late, with a proxy port per name that forwards only while the name is known."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Sequence
from types import TracebackType


class DelayedDns:
    """A context manager in which `ports[i]` represents the DNS name of the loopback port `targets[i]`.

    All names resolve initially.
    """

    def __init__(self, targets: Sequence[int]) -> None:
        self.ports: list[int] = []
        self._targets = targets
        self._known = [threading.Event() for _ in targets]
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever)

    def __enter__(self) -> DelayedDns:
        for i in range(len(self._targets)):
            self.learn(i)
            server = self._loop.run_until_complete(
                asyncio.start_server(lambda reader, writer, i=i: self._serve(i, reader, writer), "127.0.0.1", 0)
            )
            self.ports.append(server.sockets[0].getsockname()[1])
        self._thread.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        for task in asyncio.all_tasks(self._loop):
            task.cancel()
        self._loop.run_until_complete(asyncio.sleep(0))
        self._loop.close()

    def forget(self, i: int) -> None:
        """Make new connections to name i fail."""
        self._known[i].clear()

    def learn(self, i: int) -> None:
        self._known[i].set()

    async def _serve(self, i: int, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            if self._known[i].is_set():
                upstream_reader, upstream_writer = await asyncio.open_connection("127.0.0.1", self._targets[i])
                await asyncio.gather(_pipe(reader, upstream_writer), _pipe(upstream_reader, writer))
        except OSError:
            pass
        finally:
            writer.close()


async def _pipe(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    try:
        while data := await reader.read(1 << 16):
            writer.write(data)
            await writer.drain()
    finally:
        writer.close()
