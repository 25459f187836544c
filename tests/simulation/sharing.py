"""Simulates processes that share an embedded database, while they are killed, paused and slow to start.

`python -m tests.simulation.sharing --seeds N --from S` exits with 0 if no commit was lost or duplicated, only one
process wrote at a time, and all processes made progress soon after the last fault. Production code makes all
decisions, from a client's search for the owner to the daemon's exit. Locks, sockets, process creation and disks
are simulated.
"""

from __future__ import annotations

import asyncio
import inspect
from collections import Counter
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator, Sequence
from contextlib import ExitStack, asynccontextmanager, contextmanager, nullcontext, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import Any
from unittest import mock

from raftstorage.client.cluster.embedded.node import LEAVE, EmbeddedDirectory
from raftstorage.client.cluster.embedded.transport import LocalReplicas
from raftstorage.client.errors import ClusterError
from raftstorage.client.routing import reads
from raftstorage.node.embedded import daemon, node
from raftstorage.node.embedded.node import DirectoryInUse
from raftstorage.node.embedded.reader import LocalReader
from raftstorage.node.embedded.service import LocalService
from raftstorage.node.embedded.spawn import WAITING_LINE
from raftstorage.node.service.context import NodeContext
from raftstorage.node.service.handshake import DEFAULT_READ_SHARE
from raftstorage.node.service.responses import Handler, Responder
from raftstorage.node.service.settings import ServiceSettings
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.tids import Z64

from tests.simulation.blob_workload import BlobLedger
from tests.simulation.checks import ConsistencyError, check_all
from tests.simulation.client import Refused, SimClient
from tests.simulation.command_line import run_seeds
from tests.simulation.history import History
from tests.simulation.invariants import InvariantChecker
from tests.simulation.mutants.sharing import MUTANTS
from tests.simulation.network import Network
from tests.simulation.node import SimNode
from tests.simulation.operations import Objects
from tests.simulation.pack_model import PackModel
from tests.simulation.pack_workload import Shelves
from tests.simulation.workload import Workload
from tests.simulation.world import SimLoop, Trace, Violation, World

#: The range of the fault phase's duration, and choices for the mean time between faults.
SECONDS, BETWEEN = (5.0, 25.0), (0.3, 2.0, 8.0)
MAX_CLIENTS = 5
#: Mean time between two transactions of a client.
PAUSE_SECONDS = 0.1
#: Choices for the maximum time to start a process, and to open the database.
START_SECONDS, OPEN_SECONDS = (0.05, 0.5, 6.0), (0.01, 0.1, 2.0)
STOP_SECONDS = (0.1, 1.0, 5.0)
FAULTS = "kill the holder", "kill a client", "kill a server", "stop", "stop the holder", "close"
#: Share of the commits in which the node fails; see `_handle_and_sometimes_fail`.
COMMIT_FAILURE_CHANCE = 0.02
#: Time limits after the last fault: for all clients to commit again, and for a single client to own the directory.
PROGRESS_TIMEOUT_SECONDS, ALONE_SECONDS = 12.0, 20.0
#: Time limit for calls in progress to finish, and how long the owner must then stay the same.
RECOVERY_TIMEOUT_SECONDS, STABLE_SECONDS = 30.0, 3.0


def _handle_and_sometimes_fail(handler: Handler, rng: Random, request: Any, response: Responder) -> None:
    """Handle a commit, and occasionally raise after accepting it.

    A single node never loses leadership, so this is the only way to make it report an unknown outcome.
    """
    handler(request, response)
    if not response.responded and rng.random() < COMMIT_FAILURE_CHANCE:
        raise RuntimeError("injected failure in the node")


class DirectoryNode(SimNode):
    """The database node, which runs in the process that has opened the directory."""

    def _new_service(self, node: NodeContext) -> LocalService:
        service = LocalService(self.driver, replace(node, share=DEFAULT_READ_SHARE), LocalReader(self.engine))
        self.engine.state.time_budget.is_gil_contended = lambda: False
        slips = self.world.random(f"slips {self.incarnation}")
        commits = {
            call: partial(_handle_and_sometimes_fail, service._requests[call], slips)
            for call in ("commit", "finish")
        }
        service._requests = {**service._requests, **commits}
        self._tune_service(service)
        self.storage_servicer = service
        return service

    def open(self, loop: SimLoop) -> None:
        if self.loop is not None:
            self.world.errors.append(f"{loop.name} and {self.loop.name} write at the same time")
        self.incarnation += 1
        self.loop = loop
        self._open()

    async def close(self) -> None:
        """Stop the node and flush everything to disk."""
        await self.service.close()
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        await self.driver.stop()
        self.state.flush()
        self.loop = None
        self.files.kill()
        self.databases.crash("kill")
        self.network.on_process_exit(self.name)
        self._checker.on_died(self)


@dataclass(eq=False)
class Process:
    """A simulated process. Each has its own `path` to the directory, so that simulated functions can identify the
    caller.
    """

    path: Path
    loop: SimLoop
    client: SimClient | None = None
    work: Workload | None = None
    embedded: EmbeddedDirectory | None = None
    #: Whether the process must leave the directory to a daemon, as under uWSGI.
    must_use_daemon: bool = False
    #: Writes to the pipe to the parent process. None means that the pipe was closed.
    write_to_parent: Callable[[str | None], None] = lambda text: None

    has_opened: bool = False
    waiting: list[asyncio.Future[None]] = field(default_factory=list)
    task: asyncio.Task[None] | None = None

    def wake_waiters(self, *, has_opened: bool) -> None:
        """Wake the connections that arrived before the database was open."""
        self.has_opened = has_opened
        waiting, self.waiting = self.waiting, []
        for each in waiting:
            if not each.done():
                each.set_result(None)

    def begin(self) -> None:
        self.task = self.loop.run(partial(self.loop.create_task, self.require_workload().run()))

    def require_workload(self) -> Workload:
        assert self.work is not None
        return self.work


class Directory:
    """The holders of the directory lock and of the spawn lock."""

    def __init__(self) -> None:
        self.holder: Process | None = None
        self.spawn_lock_holder: Process | None = None


class SimEmbeddedNode:
    """Replaces `EmbeddedNode`."""

    is_reachable = True

    def __init__(
        self,
        path: Path,
        on_failure: Callable[[BaseException], None],
        limits: ServiceSettings,
        *,
        exclusive: bool = False,
        lock_timeout: float = 0.0,
        chdir: bool = False,
    ) -> None:
        self.sharing = Sharing.current
        self.process = self.sharing.processes[path]
        self.limits = limits
        self.failure: BaseException | None = None
        self._lock_timeout = lock_timeout
        self._ended = False

    async def start(self, *, create: bool) -> None:
        sharing, directory = self.sharing, self.sharing.directory
        until = sharing.world.now + self._lock_timeout
        await asyncio.sleep(sharing.pause())
        while directory.holder is not None:
            if sharing.world.now >= until:
                raise DirectoryInUse("the directory is in use by another process")
            await asyncio.sleep(0.002)
        directory.holder = self.process
        sharing.world.log(f"{self.process.path.name} owns the directory")
        await asyncio.sleep(sharing.opening())
        sharing.node.open(self.process.loop)
        ready = asyncio.Event()
        sharing.node.driver.on_ready.append(ready.set)
        await ready.wait()
        self.process.wake_waiters(has_opened=True)

    def service(self) -> Any:
        if self._ended:
            raise EOFError("the node has stopped")
        return self.sharing.node.service

    async def stop(self) -> None:
        if self._ended or self.sharing.directory.holder is not self.process:
            return
        self._ended = True
        await self.sharing.node.close()
        self.sharing.on_released(self.process)


@dataclass(frozen=True)
class Outcome:
    failure: str
    digest: str
    commits: int
    holders: int
    injected: Counter[str]


class Sharing:
    """One run of the simulation."""

    current: Sharing  # only one run exists at a time

    def __init__(self, seed: int, trace: Trace | None = None) -> None:
        Sharing.current = self
        self.world = World(f"sharing {seed}", trace)
        self._rng = self.world.random("faults")
        self._paces = self.world.random("paces")
        self.network = Network(self.world)
        self.watcher = InvariantChecker(self.world, [1])
        self.node = DirectoryNode(1, "directory", self.world, self.network, {1: "directory"}, self.watcher)
        self.watcher.nodes = {1: self.node}
        self.directory = Directory()
        self.processes: dict[Path, Process] = {}
        self.history, self.objects = History(), Objects()
        self._ledger, self._shelves = BlobLedger(lambda address: True), Shelves()
        self.holders = 0
        self.injected: Counter[str] = Counter()
        self._faults_stopped = False
        self._number = 0

    # ---- simulated operating system --------------------------------------------------------------------

    def pause(self) -> float:
        return self._paces.uniform(0.0001, 0.005)

    def opening(self) -> float:
        return self._paces.random() * (0.1 if self._faults_stopped else self._paces.choice(OPEN_SECONDS))

    def _starting(self) -> float:
        return self._paces.random() * (0.5 if self._faults_stopped else self._paces.choice(START_SECONDS))

    def on_released(self, process: Process) -> None:
        self.world.log(f"{process.path.name} releases the directory")
        if self.directory.holder is process:
            self.directory.holder = None
        self.holders += 1
        process.wake_waiters(has_opened=False)

    async def _in_thread(self, function: Callable[[], Any]) -> Any:
        await asyncio.sleep(self.pause())
        result = function()
        return await result if inspect.isawaitable(result) else result

    async def _dial(self, address: tuple[str, int]) -> Any:
        await asyncio.sleep(self.pause())
        if self.directory.holder is None:
            raise ConnectionRefusedError
        return SimpleNamespace(close=lambda: None)

    @asynccontextmanager
    async def _stream(self, client: str, loop: SimLoop, address: str) -> AsyncIterator[Any]:
        """Connect to the owner, waiting until it has opened the database."""
        if (holder := self.directory.holder) is not None and not holder.has_opened:
            holder.waiting.append(loop.create_future())
            await holder.waiting[-1]
        async with self.network.dial(client, loop, "directory") as stream:
            yield stream

    @contextmanager
    def _spawn_lock(self, path: Path, timeout: float = 0.0) -> Iterator[bool]:
        process = self.processes[path]
        if self.directory.spawn_lock_holder is not None:
            yield False
            return
        self.directory.spawn_lock_holder = process
        try:
            yield True
        finally:
            if self.directory.spawn_lock_holder is process:
                self.directory.spawn_lock_holder = None

    async def _spawn_successor(self, path: Path, limits: ServiceSettings) -> bool:
        return await self._start_server(path, "next", limits) == WAITING_LINE

    async def _spawn_daemon(self, path: Path, limits: ServiceSettings, *, create: bool) -> str:
        with self._spawn_lock(path) as free:
            if not free:
                return ""
            response = await self._start_server(path, "found", limits)
            return "" if response is None else response.removeprefix(WAITING_LINE)

    async def _start_server(self, path: Path, how: str, limits: ServiceSettings) -> str | None:
        """Start a daemon, and return its first output for mode "next", or else all of its output."""
        self._number += 1
        name = f"s{self._number}"
        loop = self.world.new_loop(name, lambda status: None)
        server = self.processes[Path(f"/{name}")] = Process(Path(f"/{name}"), loop)
        starter = asyncio.get_running_loop()
        response: asyncio.Future[str | None] = starter.create_future()
        messages: list[str] = []

        def on_message(text: str | None) -> None:
            """Simulate a pipe, which keeps earlier output when the daemon exits."""
            messages.append(text or "")
            if not response.done() and (how == "next" or text is None):
                starter.call_soon_threadsafe(done, messages[0] if how == "next" else "".join(messages))

        def done(text: str) -> None:
            if not response.done():
                response.set_result(text)

        server.write_to_parent = on_message
        self.world.log(f"{path.name} starts {name}")

        async def run() -> None:
            await asyncio.sleep(self._starting())
            try:
                await daemon._serve(server.path, how, limits)
            except Exception as error:
                server.write_to_parent(str(error))
            self.world.after(0.0, partial(self._remove_process, server, "has ended"))

        loop.call_soon(loop.create_task, run())
        return await response

    def _write_to_parent(self, text: str) -> None:
        self._current().write_to_parent(text)

    def _close_parent_pipe(self) -> None:
        self._current().write_to_parent(None)

    def _current(self) -> Process:
        loop = asyncio.get_running_loop()
        return next(each for each in self.processes.values() if each.loop is loop)

    # ---- processes -------------------------------------------------------------------------------------

    def _new_client(self) -> Process:
        self._number += 1
        path = Path(f"/c{self._number}")
        leaves = self._rng.random() < 0.2

        def replicas(addresses: Any, around: Any, *rest: Any, **options: Any) -> LocalReplicas:
            embedded = EmbeddedDirectory(path, lambda error: made.fail(error), {})
            found.append(embedded)
            me = pb.Hello(name=path.name, host="here", process=self._number, can_own_directory=not leaves)
            made = LocalReplicas(
                embedded.find,
                embedded.exclusive_error,
                [embedded.address],
                around,
                *rest,
                client_info=me,
                **options,
            )
            return made

        found: list[EmbeddedDirectory] = []
        network: Any = SimpleNamespace(dial=self._stream)
        client = SimClient(self._number, self.world, network, (), self.history, replicas=replicas)
        work = Workload(self.world, client, self.objects, PAUSE_SECONDS, self._ledger, 0.0, self._shelves, 0.0)
        process = self.processes[path] = Process(path, client.loop, client, work, found[0], leaves)
        return process

    def _clients(self) -> list[Process]:
        return [each for each in self.processes.values() if each.client is not None]

    def _run_client(self) -> None:
        process = self._new_client()
        self.world.log(f"{process.path.name} starts{', and must use a daemon' * process.must_use_daemon}")
        process.begin()

    def _remove_process(self, process: Process, how: str = "is killed") -> None:
        """Remove a dead process, and release its locks as the OS would."""
        if self.processes.pop(process.path, None) is None:
            return
        self.world.log(f"{process.path.name} {how}")
        if process.client is not None:
            process.client.record_unknown_outcome()
        if self.node.loop is process.loop:
            self.node.kill()
        self.world.drop(process.loop)
        self.network.on_process_exit(process.path.name)
        if self.directory.holder is process:
            self.on_released(process)
        if self.directory.spawn_lock_holder is process:
            self.directory.spawn_lock_holder = None
        node._directories.pop(process.path, None)
        process.write_to_parent(None)

    async def _close(self, process: Process) -> None:
        """Close the database and exit, as an application does."""
        assert process.client is not None and process.embedded is not None
        if process.task is not None:
            process.task.cancel()
        if process.client.replicas.table.connected():  # as in `Cluster.close`
            with suppress(ClusterError, Refused):
                await process.client.run_flow(
                    reads.read_flow(process.client.context, LEAVE, Z64, 1.0), reading=True
                )
        for end in process.client.replicas.stop():
            await end
        await process.embedded._release()
        self.world.after(0.0, partial(self._remove_process, process, "has closed the database"))

    def _end(self, process: Process) -> None:
        process.loop.call_soon(lambda: process.loop.create_task(self._close(process)))

    # ---- faults ----------------------------------------------------------------------------------------

    def _inject_fault(self) -> None:
        if self._faults_stopped:
            return
        rng = self._rng
        clients, others = self._clients(), [each for each in self.processes.values() if each.client is None]
        holder = self.directory.holder
        what = rng.choice(FAULTS)
        victim = {"kill the holder": holder, "stop the holder": holder}.get(what)
        if victim is None and (among := others if what == "kill a server" else clients):
            victim = rng.choice(among)
        if victim is not None:
            self.injected[what] += 1
            if what.startswith("kill"):
                self._remove_process(victim)
            elif what == "close":
                self._end(victim)
            elif not victim.loop.paused:
                self._stop(victim, rng.random() * rng.choice(STOP_SECONDS))
        if len(self._clients()) < rng.randrange(1, MAX_CLIENTS + 1):
            self.world.after(rng.random(), self._run_client)
        self.world.after(rng.expovariate(1 / self._between), self._inject_fault)

    def _stop(self, process: Process, seconds: float) -> None:
        self.world.log(f"{process.path.name} is stopped for {seconds:.2f} s")
        process.loop.paused = True
        self.world.after(seconds, partial(setattr, process.loop, "paused", False))

    # ---- the run ---------------------------------------------------------------------------------------

    def run(self) -> Outcome:
        """Run the simulation. A Violation or ConsistencyError is returned in the outcome."""
        failure = ""
        try:
            with self.world.running(), self._in_simulation():
                self._run()
        except (Violation, ConsistencyError) as violation:
            failure = f"{type(violation).__name__}: {violation}"
        commits = sum(each.outcome == "acknowledged" for each in self.history.commits())
        return Outcome(failure, self.world.digest, commits, self.holders, self.injected)

    @contextmanager
    def _in_simulation(self) -> Iterator[None]:
        with ExitStack() as stack:
            for module, name, replacement in (
                (node, "EmbeddedNode", SimEmbeddedNode),
                (node, "_directories", {}),
                (node, "run_in_thread", self._in_thread),
                (node, "dial", self._dial),
                (node, "is_daemon_starting", lambda path: self.directory.spawn_lock_holder is not None),
                (node, "is_root_in_user_directory", lambda path: self.processes[path].must_use_daemon),
                (node, "spawn_successor", self._spawn_successor),
                (node, "spawn_daemon", self._spawn_daemon),
                (daemon, "EmbeddedNode", SimEmbeddedNode),
                (daemon, "spawn_lock", self._spawn_lock),
                (daemon, "_write_to_parent", self._write_to_parent),
                (daemon, "_close_parent_pipe", self._close_parent_pipe),
            ):
                stack.enter_context(mock.patch.object(module, name, replacement))
            yield

    def _run(self) -> None:
        world, rng = self.world, self._rng
        first = self._new_client()
        self._run_on_all([first], Workload.prepare, PROGRESS_TIMEOUT_SECONDS, "the first process cannot work")
        first.begin()
        self._between = rng.choice(BETWEEN)
        world.after(0.0, self._inject_fault)
        world.run(world.now + rng.uniform(*SECONDS))
        world.log("-- peace")
        self._faults_stopped = True
        world.after(2 * max(STOP_SECONDS), lambda: None)  # keep the clock running even if no process is left
        world.run(world.now + max(STOP_SECONDS))  # let paused processes resume and new ones start
        if not self._clients():
            self._run_client()
        clients = self._clients()
        for each in clients:
            each.require_workload().stopping = True
        world.run(
            world.now + RECOVERY_TIMEOUT_SECONDS, lambda: all(each.require_workload().finished for each in clients)
        )
        if not all(each.require_workload().finished for each in clients):
            raise Violation("a call never ends")
        self._run_on_all(clients, Workload.probe, PROGRESS_TIMEOUT_SECONDS, "a process makes no progress")
        self._check_history()
        if len(clients) > 1:
            self._check_server()
        self._check_shutdown(clients)

    def _run_on_all(
        self,
        clients: Sequence[Process],
        what: Callable[[Workload], Coroutine[None, None, None]],
        seconds: float,
        otherwise: str,
    ) -> None:
        tasks = [each.loop.run(partial(each.loop.create_task, what(each.require_workload()))) for each in clients]
        self.world.run(self.world.now + seconds, lambda: all(task.done() for task in tasks))
        if not all(task.done() for task in tasks):
            raise Violation(otherwise)
        for task in tasks:
            task.result()

    def _check_server(self) -> None:
        """Check that a daemon owns the directory, and keeps it."""

        def server() -> Process | None:
            holder = self.directory.holder
            return holder if holder is not None and holder.client is None and holder.has_opened else None

        self.world.run(self.world.now + PROGRESS_TIMEOUT_SECONDS, lambda: server() is not None)
        if (found := server()) is None:
            raise Violation("an application instead of a daemon serves the other processes")
        self.world.run(self.world.now + STABLE_SECONDS)
        if server() is not found:
            raise Violation("the directory's owner changes without a fault")

    def _check_history(self) -> None:
        replay = PackModel(lambda transaction_id: self.node.engine.reader.transaction_tid(transaction_id))
        replay.run(self.watcher.committed)
        objects = self.objects
        check_all(self.history, replay.truth, accounts=objects.accounts, total=objects.total, lists=objects.lists)

    def _check_shutdown(self, clients: list[Process]) -> None:
        """Check that a single client takes over the directory if it can, and that no process outlives the last
        client.
        """
        *others, last = sorted(clients, key=lambda each: not each.must_use_daemon)
        for each in others:
            self._end(each)
        assert last.client is not None
        replicas = last.client.replicas
        assert isinstance(replicas, LocalReplicas)
        self.world.run(self.world.now + ALONE_SECONDS, lambda: last.must_use_daemon or replicas.is_in_process)
        if not (last.must_use_daemon or replicas.is_in_process):
            raise Violation("a single process does not get the directory back")
        self._end(last)
        self.world.run(self.world.now + ALONE_SECONDS, lambda: not self.processes)
        if self.processes:
            raise Violation(f"{', '.join(path.name for path in self.processes)} outlives the last client")


def run_one(seed: int, mutant: str = "", trace: Trace | None = None) -> Outcome:
    with MUTANTS[mutant]() if mutant else nullcontext():
        return Sharing(seed, trace).run()


def _totals(outcomes: Sequence[Outcome]) -> str:
    commits, holders = sum(each.commits for each in outcomes), sum(each.holders for each in outcomes)
    return f"{commits:,} commits, the directory changed hands {holders:,} times"


if __name__ == "__main__":
    about = "Simulate processes that share a directory while they are killed and paused, once per seed."
    run_seeds(about, run_one, MUTANTS, _totals)
