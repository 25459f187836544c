"""One database in a simulated run: its clients, what they have observed, and the checks of both."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any, Protocol

from raftstorage.client.cluster.streams.replicas import Replicas
from raftstorage.node.engine.addressing import database_number, is_joint_commit, split_joint_commit
from raftstorage.node.engine.engine import Engine
from raftstorage.node.engine.reads.reader import MAX_ID
from raftstorage.node.engine.types import EngineError
from raftstorage.node.raft.types import Entry, EntryKind

from tests.simulation.blob_workload import BlobLedger, can_expire_uploads
from tests.simulation.checks import check_all
from tests.simulation.client import SimClient
from tests.simulation.faults import Fault
from tests.simulation.history import Committed, History, RolledBack
from tests.simulation.network import Network
from tests.simulation.operations import Objects
from tests.simulation.pack_model import PackModel, check_visible_transactions
from tests.simulation.pack_workload import Shelves
from tests.simulation.witnesses import WitnessClient
from tests.simulation.workload import Workload
from tests.simulation.world import SimLoop, Violation, World
from tests.support.engine_commands import everything


class WorkloadPlan(Protocol):
    """The fields of `simulation.Plan` that determine what clients do."""

    @property
    def faults(self) -> tuple[Fault, ...]: ...
    @property
    def pause(self) -> float: ...
    @property
    def blobs(self) -> float: ...
    @property
    def carries_blobs(self) -> bool: ...
    @property
    def packs(self) -> float: ...
    @property
    def part_bytes(self) -> int: ...
    @property
    def has_witnesses(self) -> bool: ...


class Tenant:
    """The users of one database. `leads(address)` returns whether that node is the most recent leader."""

    def __init__(
        self,
        plan: WorkloadPlan,
        world: World,
        network: Network,
        addresses: Sequence[str],
        leads: Callable[[str], bool],
    ) -> None:
        self._plan = plan
        self._world = world
        self._network = network
        self._addresses = addresses
        self.number = 0  # of the database
        self.name = ""  # that new clients open
        self.history = History()
        self.objects = Objects()
        clocks = [fault.number for fault in plan.faults if fault.kind == "set the clock of"]
        self.ledger = BlobLedger(
            leads, can_expire_uploads(clocks), MAX_ID if plan.packs else b"", plan.carries_blobs
        )
        self.shelves = Shelves(collect=not plan.blobs)
        self.replay = PackModel(lambda transaction_id: None)
        self.workloads: list[Workload] = []

    def new_client(self, number: int, part_bytes: int, loop: SimLoop | None = None) -> SimClient:
        """Return a client of this database. `number` is unique among the clients of all databases."""
        replicas = partial(Replicas, database=self.name)
        create = partial(WitnessClient, self._find_applied_tid) if self._plan.has_witnesses else SimClient
        return create(
            number, self._world, self._network, self._addresses, self.history, part_bytes, replicas, loop
        )

    def _find_applied_tid(self) -> bytes:
        """Return the latest tid that a running node has applied. After a rollback, no tid is certain to remain."""
        nodes: Iterable[Any] = () if self.objects.was_rolled_back else self._network.hosts.values()
        engines = [node.state.engines.get(self.number) for node in nodes if node.up]
        return max((engine.last_tid for engine in engines if engine is not None), default=b"")

    def add_client(self, number: int) -> Workload:
        """Add a client with the usual workload, without starting it."""
        return self.add_thread(self.new_client(number, self._plan.part_bytes), 0)

    def add_thread(self, client: SimClient, thread: int) -> Workload:
        """Add a workload to a client, without starting it."""
        plan = self._plan
        client.has_threads = thread > 0
        workload = Workload(
            self._world,
            client,
            self.objects,
            plan.pause,
            self.ledger,
            plan.blobs,
            self.shelves,
            plan.packs,
            thread,
        )
        self.workloads.append(workload)
        return workload

    def check_contents(self, log: Iterable[Entry], engines: Mapping[str, Engine]) -> None:
        """Replay this database's entries of `log`, and compare the result with the engines, by node name."""
        self.replay.committed = next(iter(engines.values())).reader.transaction_tid
        self.replay.run(self._own_entries(log))
        try:
            for name, engine in engines.items():
                transactions = everything(engine)
                check_visible_transactions(self.replay, name, transactions)
                self.ledger.check(engine, transactions)
        except EngineError as error:
            raise Violation(f"the database cannot be read: {error}") from error

    def _own_entries(self, log: Iterable[Entry]) -> Iterator[Entry]:
        """Yield this database's entries. Its participant of a joint commit appears as an ordinary commit."""
        for entry in log:
            if entry.kind is EntryKind.COMMAND and is_joint_commit(entry.data):
                commands = split_joint_commit(entry.data)
                yield from (entry._replace(data=data) for number, data in commands if number == self.number)
            elif database_number(entry.data) == self.number:
                yield entry

    def check_history(
        self, select: Callable[[History, Sequence[Committed]], History] = lambda history, truth: history
    ) -> None:
        """Check what the clients observed, after `check_contents`. `select` returns the events to check."""
        replay, objects = self.replay, self.objects
        if not self.history.packed <= replay.packed:
            raise Violation("a read was rejected because of a pack that never happened")
        visible = {each.tid for each in replay.visible_transactions()}
        for event in self.history.events:
            if not isinstance(event, RolledBack) or event.is_proven:
                continue
            if event.seen in visible or event.seen >= replay.pack.tid:
                raise Violation(f"client {event.client} discards {event.seen.hex()}, which no pack has removed")
        check_all(
            select(self.history, replay.truth),
            replay.truth,
            accounts=objects.accounts,
            total=objects.total,
            lists=objects.lists,
            collected=frozenset(replay.collected),
            gone=frozenset({each.tid for each in replay.truth} - visible),
        )
