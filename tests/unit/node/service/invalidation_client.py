"""A client that receives invalidations from a real service, over streams that a test can stall or break."""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from typing import Any

from prometheus_client import CollectorRegistry
from raftstorage.client.cluster.metrics import Metrics
from raftstorage.client.cluster.snapshots.invalidations import InvalidationQueue
from raftstorage.client.cluster.streams.dialer import dial
from raftstorage.client.cluster.streams.replicas import Environment, Replicas
from raftstorage.client.cluster.streams.session import Stream

from tests.unit.node.service.harness import World


class InvalidationRecorder(InvalidationQueue):
    """Records invalidations. `changes` lists them in order; `streams` counts the streams opened to the service."""

    def __init__(self) -> None:
        super().__init__()
        self.changes: list[tuple[bytes, Sequence[bytes]]] = []
        self.streams = 0
        self._changed = asyncio.Event()

    def accept(self, tid: bytes, oids: Sequence[bytes]) -> None:
        if tid > self.accepted:
            self.changes.append((tid, oids))
            self.accepted = tid
        self._changed.set()

    async def reach(self, count: int) -> None:
        while len(self.changes) < count:
            self._changed.clear()
            await self._changed.wait()


class _Read:
    """A stream whose messages are passed through `read`."""

    def __init__(self, stream: Stream, read: Callable[[Stream], Awaitable[Any]]) -> None:
        self.read = lambda: read(stream)
        self.write, self.cancel, self.details = stream.write, stream.cancel, stream.details


@asynccontextmanager
async def listening(env: World, read: Callable[[Stream], Awaitable[Any]]) -> AsyncIterator[InvalidationRecorder]:
    feed, connected = InvalidationRecorder(), asyncio.Event()

    @asynccontextmanager
    async def dialled(address: str) -> AsyncIterator[Any]:
        feed.streams += address == env.address
        async with dial(address) as stream:
            yield _Read(stream, read)

    replicas = Replicas(
        [env.address],
        Environment(asyncio.get_running_loop(), random.Random(1), dialled),
        feed,
        Metrics("listener", CollectorRegistry()),
        client_id="0" * 32,
        changed=connected.set,
    )
    replicas.start()
    while not replicas.table.connected():
        connected.clear()
        await connected.wait()
    replicas.begin(bytes(8))
    yield feed
    await asyncio.gather(*replicas.stop())
