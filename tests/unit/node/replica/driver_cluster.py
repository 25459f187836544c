"""Test harness: drivers with the real Raft core and log on one loop, an in-memory network, and fault injection."""

from __future__ import annotations

import asyncio
import random
import threading
import time
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from functools import partial
from pathlib import Path
from typing import Any, NoReturn

from raftstorage.node.raft.types import Config, Entry, HardState, Message
from raftstorage.node.replica.driver import Driver
from raftstorage.node.replica.log_writer import LogWriter, WriterFactory
from raftstorage.node.wal import Wal
from raftstorage.proto import storage_pb2 as pb

from tests.support.engines import MemoryEngine

TICK = 0.01
COMMAND = pb.Command(allocate=pb.AllocateCommand(count=1)).SerializeToString()


class Failures:
    """Stands in for terminating the process: records the error and ends the calling thread."""

    def __init__(self) -> None:
        self.errors: list[BaseException] = []
        self.occurred = threading.Event()

    def __call__(self, error: BaseException) -> NoReturn:
        self.errors.append(error)
        self.occurred.set()
        raise SystemExit(70)


class Network:
    """Delivers messages between drivers on one loop. Nodes in `cut` are partitioned from all others."""

    def __init__(self) -> None:
        self.drivers: dict[int, Driver] = {}
        self.cut: set[int] = set()
        self.sent: list[Message] = []

    def carry(self, message: Message) -> None:
        self.sent.append(message)
        to = self.drivers.get(message.to_node)
        if to is not None and not self.cut & {message.from_node, message.to_node}:
            asyncio.get_running_loop().call_soon(to.receive, [message])


class Wire:
    def __init__(self, network: Network) -> None:
        self._network = network

    def send(self, message: Message) -> None:
        self._network.carry(message)

    async def start(self) -> None:
        pass

    async def stop(self) -> None:
        pass


class GatedWal(Wal):
    """A real log whose writes wait for `gate` and can be made to fail."""

    gate: threading.Event
    entered: threading.Event
    writes: list[int]
    failure: OSError | None = None

    def write_many(
        self,
        writes: Sequence[tuple[HardState | None, Sequence[Entry]]],
        meanwhile: Callable[[], object] | None = None,
    ) -> None:
        self.entered.set()
        assert self.gate.wait(30)
        if self.failure is not None:
            raise self.failure
        super().write_many(writes, meanwhile)
        self.writes.append(len(writes))


def open_wal(directory: Path) -> GatedWal:
    wal = GatedWal.open(directory, segment_bytes=1 << 20)
    assert isinstance(wal, GatedWal)
    wal.gate, wal.entered, wal.writes = threading.Event(), threading.Event(), []
    wal.gate.set()
    return wal


class Cluster:
    """A cluster of drivers. `clock` is the clock with which they measure time slices."""

    def __init__(
        self,
        directory: Path,
        nodes: int = 3,
        clock: Callable[[], float] = time.perf_counter,
        writer: WriterFactory = LogWriter,
        **config: Any,
    ) -> None:
        self._directory = directory
        self._clock = clock
        self._writer = writer
        self._config = config
        self.network = Network()
        self.failures = Failures()
        self.wals: dict[int, GatedWal] = {}
        self.applied: dict[int, list[Entry]] = {}
        for node in range(1, nodes + 1):
            self.add_node(node, frozenset(range(1, nodes + 1)))

    def add_node(self, node: int, voters: frozenset[int]) -> Driver:
        """Create the driver of a node whose log is empty, but do not start it."""
        self.wals[node] = wal = open_wal(self._directory / str(node))
        self.network.drivers[node] = driver = Driver(
            Config(node, voters, **self._config),
            wal,
            MemoryEngine().databases,
            Wire(self.network),
            activate_snapshot=lambda base, wal=wal: wal.reset(base.index, base.term),
            tick_seconds=TICK,
            fatal=self.failures,
            rng=random.Random(node),
            writer=self._writer,
            clock=self._clock,
        )
        driver._core.tick = partial(self._tick_unless_writing, driver._core.tick)
        self.applied[node] = seen = []
        driver.on_applied.append(lambda batch, seen=seen: seen.extend(entry for entry, _ in batch))
        return driver

    def _tick_unless_writing(self, tick: Callable[[], None]) -> None:
        """Stop Raft's clock during log writes that the test does not hold back.

        Otherwise a sync that the host delays by 0.2 s would cause a leader change.
        """
        if not any(self[node].pending_io.writes.items and wal.gate.is_set() for node, wal in self.wals.items()):
            tick()

    def __getitem__(self, node: int) -> Driver:
        return self.network.drivers[node]

    async def __aenter__(self) -> Cluster:
        for driver in self.network.drivers.values():
            await driver.start()
        return self

    async def __aexit__(self, *error: object) -> None:
        for node, driver in self.network.drivers.items():
            self.wals[node].gate.set()
            await driver.stop()
            self.wals[node].close()

    async def leader(self) -> Driver:
        while True:
            waits = [
                asyncio.create_task(driver.wait_for_role_change()) for driver in self.network.drivers.values()
            ]
            # the waiters are registered from here on, so no change after the check below is missed
            await asyncio.sleep(0)
            try:
                for driver in self.network.drivers.values():
                    if driver.is_ready_leader and driver.node_id not in self.network.cut:
                        return driver
                await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
            finally:
                for wait in waits:
                    wait.cancel()


def run(work: Coroutine[Any, Any, None]) -> None:
    async def limited() -> None:
        async with asyncio.timeout(60):
            await work

    asyncio.run(limited())


async def until(condition: Callable[[], object], wait: Callable[[], Awaitable[None]]) -> None:
    while not condition():
        await wait()
