"""A load generator process that overloads a cluster with commits of new objects.

Each commit costs the cluster a conflict check per object and an entry in three logs. It costs this process very
little, because request bodies are joined from prebuilt parts. The commits use the real client's flows on its event
loop, so the client's own backoff applies.
"""

from __future__ import annotations

import asyncio
import secrets
from collections import defaultdict
from typing import Any

from prometheus_client import CollectorRegistry
from raftstorage.client import ClientStorage
from raftstorage.client.cluster.loop import shared_loop
from raftstorage.client.routing import commits
from raftstorage.proto import storage_pb2 as pb
from ZODB.utils import p64

#: Storages per process.
STORAGES = 2
#: Objects per commit, and bytes per object.
RECORDS, RECORD_BYTES = 2, 32 << 10
COMMIT_BYTES = RECORDS * RECORD_BYTES
#: Timeout of a commit under a sustainable load, and under overload. An overload lasts until its commits time out.
SUSTAIN_TIMEOUT_SECONDS, FLOOD_TIMEOUT_SECONDS = 60.0, 3.0
#: Placeholder for each oid in the prebuilt request body.
OID_PLACEHOLDER = b"an oid's"
#: Size of each process's oid range.
RANGE = 1 << 48
#: Interval at which the generator starts the commits that are due.
PACING_SECONDS = 0.005


class CommitResult:
    """Receives the outcome of one commit. Implements `loop.Result`."""

    __slots__ = ("_load", "_name", "done")

    def __init__(self, load: Load, name: int) -> None:
        self._load = load
        self._name = name
        self.done = False

    def set_result(self, result: tuple[pb.Event, str]) -> None:
        event, _address = result
        committed = event.HasField("committed")
        self._finish("committed" if committed else pb.Reason.Name(event.failure.reason))

    def set_error(self, error: BaseException) -> None:
        self._finish(type(error).__name__)

    def _finish(self, what: str) -> None:
        self.done = True
        self._load.record_outcome(self._name, what)


class Load:
    """Generates load with coroutines that run on the client's event loop. A commit is identified by its first
    oid.
    """

    def __init__(self, addresses: str, number: int) -> None:
        self._registry = CollectorRegistry()
        self.storages = [
            ClientStorage(addresses, wait_timeout=60.0, name=str(n), registry=self._registry)
            for n in range(STORAGES)
        ]
        self._outcomes: dict[str, list[int]] = defaultdict(list)
        self._in_flight = 0
        self._turn = 0
        self._changed = asyncio.Event()
        record = pb.NewRecord(oid=OID_PLACEHOLDER, base_serial=bytes(8), data=secrets.token_bytes(RECORD_BYTES))
        pieces = pb.Transaction(records=[record] * RECORDS).SerializeToString().split(OID_PLACEHOLDER)
        assert len(pieces) == RECORDS + 1
        self._first, self._between, self._last = pieces[0], pieces[1], pieces[-1]
        self._oids = range((number + 1) * RANGE, (number + 2) * RANGE, RECORDS)

    def _begin(self, timeout: float) -> None:
        """Start one commit."""
        first = self._oids[self._turn]
        oids = map(p64, range(first, first + self._oids.step))
        body = self._first + self._between.join(oids) + self._last
        cluster = self.storages[self._turn % len(self.storages)].cluster
        self._turn += 1
        self._in_flight += 1
        known = cluster.invalidations.latest
        flow = commits.commit_flow(
            cluster.context, known, commits.CommitRequest(secrets.token_bytes(16), body, timeout)
        )
        cluster._replicas.launch(flow, CommitResult(self, first))

    def record_outcome(self, name: int, what: str) -> None:
        self._outcomes[what].append(name)
        self._in_flight -= 1
        self._changed.set()

    async def _until(self, in_flight: int) -> None:
        while self._in_flight > in_flight:
            self._changed.clear()
            await self._changed.wait()

    async def sustain(self, seconds: float, in_flight: int) -> float:
        """Keep `in_flight` commits in flight for `seconds`, and return the commits per second."""
        loop = asyncio.get_running_loop()
        begin, before = loop.time(), len(self._outcomes["committed"])
        while loop.time() - begin < seconds:
            while self._in_flight < in_flight:
                self._begin(SUSTAIN_TIMEOUT_SECONDS)
            await self._until(in_flight - 1)
        rate = (len(self._outcomes["committed"]) - before) / (loop.time() - begin)
        await self._until(0)
        return rate

    async def flood(self, rate: float, seconds: float) -> float:
        """Start `rate` commits per second regardless of their outcome, and return the rate that was achieved."""
        loop = asyncio.get_running_loop()
        begin, count = loop.time(), 0
        while (now := loop.time() - begin) < seconds:
            while count < rate * now:
                self._begin(FLOOD_TIMEOUT_SECONDS)
                count += 1
            await asyncio.sleep(PACING_SECONDS)  # open loop: do not wait for responses
        return count / (loop.time() - begin)

    async def burst(self, count: int) -> None:
        """Start `count` commits concurrently."""
        for _ in range(count):
            self._begin(FLOOD_TIMEOUT_SECONDS)

    async def fates(self) -> dict[str, list[int]]:
        """Wait for all commits to finish, and return their ids by outcome."""
        await self._until(0)
        return self._outcomes

    async def refusals(self) -> float:
        """Return how many requests of this process were rejected as busy."""
        return sum(
            self._registry.get_sample_value(
                "raftstorage_client_refusals_total", {"storage": str(n), "reason": "busy"}
            )
            or 0.0
            for n in range(len(self.storages))
        )


_load: Load


def begin(addresses: str, number: int) -> None:
    global _load
    _load = Load(addresses, number)


def ask(name: str, *arguments: float) -> Any:
    """Run the `Load` method `name`, and return its result."""
    return asyncio.run_coroutine_threadsafe(getattr(_load, name)(*arguments), shared_loop()).result()


def end() -> None:
    for storage in _load.storages:
        storage.close()
