"""The workload of a simulated client."""

from __future__ import annotations

import asyncio

from raftstorage.client.errors import ClusterError

from tests.simulation.blob_workload import BlobLedger, BlobWorkload
from tests.simulation.client import Refused, SimClient
from tests.simulation.operations import CreateOperation, Objects, OperationGenerator, ReadOperation, WriteOperation
from tests.simulation.pack_workload import SHELVES, PackWorkload, Shelves
from tests.simulation.world import Violation, World

THREADS_SCENARIO = "threads"
#: The default seeds that run this scenario, and the number of threads in each of its clients.
THREADS_SEEDS = range(8, 1 << 62, 10)
THREADS = 3


class Workload:
    """Runs transactions on one client until `stopping` is set. The results are recorded in the history."""

    def __init__(
        self,
        world: World,
        client: SimClient,
        objects: Objects,
        pause: float,
        ledger: BlobLedger,
        blobs: float,
        shelves: Shelves,
        packs: float,
        thread: int = 0,
    ) -> None:
        """Create a workload. `blobs` and `packs` are the shares of blob and pack operations.

        Workloads that share a client stand for its threads, and each needs another number for `thread`.
        """
        name = f"{client.number}.{thread}" if thread else client.number
        self._world = world
        self.client = client
        self._objects = objects
        self._pause = pause
        self._rng = world.random(f"workload {name}")
        self._choices = OperationGenerator(self._rng, objects, self._rng.choice((0.2, 0.4, 0.95)))
        self._blobs = blobs
        self._blob_work = BlobWorkload(client, ledger, world.random(f"blobs {name}"), self._new_oid)
        self._packs = packs
        self._shelves = shelves
        shelf_rng = world.random(f"shelves {name}")
        self._shelf_work = PackWorkload(client, shelves, objects, shelf_rng, self._new_oid)
        self.stopping = False
        self.finished = False

    async def prepare(self) -> None:
        """Create all objects in one transaction."""
        await self.client.open()
        oids = [await self._new_oid() for _ in range(Objects.SIZE)]
        start: dict[bytes, bytes | None] = dict(self._objects.initialize(oids))
        start |= self._shelves.begin([await self._new_oid() for _ in range(SHELVES)], oids)
        await self.client.commit(lambda _: start, list(start), one_phase=True)

    async def run(self) -> None:
        """Run transactions one after another, tolerating the errors that a ZODB application must expect."""
        await self.client.open()
        while not self.stopping:
            await asyncio.sleep(self._rng.expovariate(1 / self._pause))
            try:
                await self._transaction()
            except (ClusterError, Refused) as error:
                self._world.log(f"{self.client.name} {type(error).__name__}: {error}")
        self.finished = True

    async def probe(self) -> None:
        """Retry until one commit and one linearizable read succeed, which shows that the cluster is available."""
        while True:
            try:
                await self.write()
                await self.read()
                return
            except (ClusterError, Refused):
                await asyncio.sleep(0.1)

    async def write(self) -> None:
        """Commit one transaction. Raises as `SimClient.commit` does."""
        self.client.begin()
        await self._commit(self._choices.write(self._rng.sample(self._objects.registers, 1)))

    async def create(self) -> None:
        """Commit one new object, which cannot conflict. Raises as `SimClient.commit` does."""
        self.client.begin()
        await self._create()

    async def read(self) -> None:
        """Run one linearizable read. Raises as `SimClient.read` does."""
        self.client.begin()
        await self.client.read(self._objects.registers, linearizable=True)

    async def read_blobs(self) -> None:
        await self._blob_work.read_all()

    async def _transaction(self) -> None:
        self.client.begin()
        if self._blobs and self._rng.random() < self._blobs:
            await self._blob_work.run()
            return
        if self._packs and self._rng.random() < self._packs:
            await self._shelf_work.run()
            return
        match self._choices.next():
            case ReadOperation(oids, linearizable):
                await self.client.read(oids, linearizable=linearizable)
            case WriteOperation() as writing:
                await self._commit(writing)
            case CreateOperation():
                await self._create()

    async def _create(self) -> None:
        oid = await self._new_oid()
        await self._commit(WriteOperation(lambda _: {oid: self._objects.token()}, (oid,)))

    async def _commit(self, writing: WriteOperation) -> None:
        one_phase = self._rng.random() < 0.3
        await self.client.commit(writing.change, writing.oids, writing.checks, one_phase=one_phase)

    async def _new_oid(self) -> bytes:
        oid = await self.client.new_oid()
        if not self._objects.record_allocation(oid):
            raise Violation(f"oid {oid.hex()} was allocated twice")
        return oid
