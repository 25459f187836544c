"""A run of blob offloading: competing offloaders under faults, sometimes a clone, and a final recovery."""

from __future__ import annotations

import asyncio
import itertools
import random
import tempfile
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, nullcontext
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

from raftstorage.client.blobs import cache
from raftstorage.client.storage import blob_staging
from raftstorage.node.engine.engine import Engine
from raftstorage.node.service import shared
from raftstorage.node.service.reads.blob_store_reader import BlobStoreReader, Done
from raftstorage.ops.connect.clusters import open_cluster
from raftstorage.ops.offloading import offloader, sweep
from raftstorage.ops.offloading.cluster import OffloadClient
from raftstorage.ops.offloading.offloader import Offloader, Settings
from raftstorage.ops.offloading.ownership import Ownership
from raftstorage.ops.offloading.verify import verify
from raftstorage.ops.output.errors import CommandError
from raftstorage.proto.offloading import DEFAULT_FOLDER, HALT_KEY
from raftstorage.proto.stores.interface import StoreError

from tests.simulation.faults import KINDS, LEADER, SCENARIOS, Fault
from tests.simulation.mutants.offloading import BY_NAME
from tests.simulation.node import SimNode
from tests.simulation.offloading.applications import Application
from tests.simulation.offloading.checker import OffloadChecker
from tests.simulation.offloading.named import NAME, Replacement
from tests.simulation.offloading.store import Bucket, BucketClient
from tests.simulation.sites import threads
from tests.simulation.sites.fault_injector import NODE_FAULTS
from tests.simulation.sites.programs import Program, Programs
from tests.simulation.sites.scenario import POLL_SECONDS, RECOVERY_TIMEOUT_SECONDS, Outcome
from tests.simulation.sites.site import Site, SiteWorld
from tests.simulation.world import Trace, Violation, World

#: The grace period of a run with a clone. The original's offloader is at work again after half of it.
CLONE_GRACE_SECONDS = 16.0
#: The share of the runs that have a named database, and the share of these runs in which it is replaced.
NAMED_SHARE, REPLACED_SHARE = 0.5, 0.5
SCALED = (
    (offloader, "CHECK_INTERVAL_SECONDS", (1.0, 3.0)),
    (offloader, "POLL_SECONDS", (0.5,)),
    (offloader, "MAX_BACKOFF_SECONDS", (1.0,)),
    (offloader, "MAX_BATCH_BYTES", (100, 1 << 20)),
    (sweep, "MAX_PAGE_KEYS", (3, 1000)),
    (sweep, "DELETIONS_PER_CHECK", (2, 100)),
    (blob_staging, "BLOB_CHUNK_BYTES", (40,)),
    (cache, "sync", (lambda descriptor: None,)),
)


class OffloadSite(Site):
    """A cluster that can start as a clone of another cluster."""

    def start_as_clone(self, original: Site) -> None:
        """Start on copies of all volumes of `original`. Nothing shows the nodes that they are copies."""
        for name, value in original.checker.save_state().items():
            setattr(self.checker, name, value)
        self.checker.applied_first = lambda engine: None
        for node_id, address in self.founders.items():
            node = self._new_node(node_id, address, self.founders)
            log, databases = original.nodes[node_id].image("kill")
            node.files.restore(log)
            node.databases.restore(databases)
            _keep_hard_links(original.nodes[node_id], node)
        for each in self.nodes.values():
            each.start()


def _keep_hard_links(original: SimNode, clone: SimNode) -> None:
    """Make the clone's blob files the same files as its log segments again, as on a copied volume."""
    paths = {id(file): path for path, file in original.files._files.items()}
    for name, store in original.databases._stores.items():
        for segment, file in store.blob_files._files.items():
            if id(file) in paths:
                clone.databases._stores[name].blob_files._files[segment] = clone.files.linked(paths[id(file)])


class OffloadScenario:
    def __init__(self, seed: int, trace: Trace | None = None) -> None:
        self.world = world = World(f"tier {seed}", trace)
        self._rng = rng = world.random("run")
        self._has_clone = rng.random() < 0.35
        self._grace = CLONE_GRACE_SECONDS if self._has_clone else rng.choice((0.0, 0.0, 2.0))
        # Frequent sweeps of the original would remove the clone's records of unused objects, and so protect it.
        self._sweeps_rarely = self._has_clone and world.random("sweeps").random() < 0.6
        self._bucket = Bucket(world)
        self._checker = OffloadChecker(world, self._bucket, self._grace)
        sizes = [rng.choice((1, 3, 3))]
        self._site, self._clone = (
            OffloadSite(each, "a", rng, ["writer", "reader"], 1000.0, sizes)
            for each in (world, SiteWorld(world, "clone"))
        )
        self._site.checker.applied_first = self._after_entry
        self._named_id: bytes | None = None
        self._programs = Programs(world, [self._site, self._clone])
        self._offloaders: dict[Site, list[Program]] = {self._site: [], self._clone: []}
        self._numbers = itertools.count()
        self._counts: Counter[str] = Counter()
        self._is_running = self._has_faults = True

    def _after_entry(self, engine: Engine) -> None:
        node = next(each for each in self._site.nodes.values() if each.up and each.engine is engine)
        self._checker.after_entry(node.state)

    def run(self) -> Outcome:
        """Run the simulation. A Violation is returned in the outcome."""
        failure = ""
        try:
            with self.world.running(), self._patched(), self._programs.in_simulation():
                self._run()
        except Violation as violation:
            failure = str(violation)
        self._counts.update(
            {"deleted objects": self._checker.deletions, "snapshots": self._site.checker.snapshots}
        )
        return Outcome(failure, self.world.digest, self._counts)

    @contextmanager
    def _patched(self) -> Iterator[None]:
        mark = OffloadClient.mark

        def mark_after_fault(cluster: OffloadClient, epoch: Any, request: Any) -> None:
            if request.blobs:
                self._before_mark()
            mark(cluster, epoch, request)
            self._counts["offloaded blobs"] += len(request.blobs)
            if request.folder != DEFAULT_FOLDER:
                self._counts["offloaded blobs of named databases"] += len(request.blobs)

        with ExitStack() as stack:
            self._temp_dir = Path(stack.enter_context(tempfile.TemporaryDirectory()))
            stack.enter_context(mock.patch.object(OffloadClient, "mark", mark_after_fault))
            stack.enter_context(mock.patch.object(shared, "BlobStoreReader", self._create_reader))
            # This check only reads and reports. OffloadChecker finds a lost object at the moment it is lost.
            stack.enter_context(mock.patch.object(Offloader, "_find_lost_objects", return_value=""))
            for module, name, values in SCALED:
                stack.enter_context(mock.patch.object(module, name, self._rng.choice(values)))
            yield

    def _create_reader(self, location: str) -> BlobStoreReader:
        """Return a node's reader, whose reads take simulated time instead of a thread."""

        def run(work: Callable[[], bytes | StoreError], done: Done) -> None:
            asyncio.get_running_loop().call_later(self._bucket.latency(), lambda: done(work()))

        store: Any = BucketClient(self._bucket, "a node", lambda seconds: None)
        return BlobStoreReader(store.name, lambda location: store, run)

    def _run(self) -> None:
        self._site.start()
        applications = [self._start_application(self._site, work) for work in ("write", "read")]
        self._start_offloader(self._site)
        if not self._wait(RECOVERY_TIMEOUT_SECONDS, lambda: bool(self._checker.needed), supervise=True):
            raise Violation("nothing is offloaded")
        rng = self.world.random("named database")
        tenants = self._replace_named_database(rng) if rng.random() < NAMED_SHARE else []
        self._bucket.fault_chance = self._rng.choice((0.0, 0.005, 0.03))
        self._inject_faults()
        seconds = self._rng.uniform(4.0, 16.0)
        self._wait(seconds / 2, supervise=True)
        if tenants and rng.random() < REPLACED_SHARE:
            for each in tenants:
                each.end(0)
            applications += tenants
            tenants = self._replace_named_database(rng)
            self._counts["dropped databases"] += 1
        applications += tenants
        self._wait(seconds / 2, supervise=True)
        if self._has_clone:
            self._run_clone()
        self._stop_faults()
        self._is_running = False
        self._expect(lambda: all(each.status is not None for each in applications), "a call never ends")
        if failed := [each for each in applications if each.status]:
            raise Violation(f"{failed[0].name} fails: {failed[0].output[-1]}")
        self._end()

    def _replace_named_database(self, rng: random.Random) -> list[Program]:
        """Give the name to a new database while the offloaders keep running, and start its applications."""
        replacement = Replacement(self._site, rng, self._named_id)
        if not self._wait(RECOVERY_TIMEOUT_SECONDS, replacement.advance, supervise=True):
            raise Violation("the named database is never created")
        self._named_id = replacement.id
        return [self._start_application(self._site, work, NAME) for work in ("write", "read")]

    # ---- programs ------------------------------------------------------------------------------------

    def _start_application(self, site: Site, work: str, database: str = "") -> Program:
        name = f"{work}-{next(self._numbers)}"
        addresses = f"{site.addresses}/{database}" if database else site.addresses
        application = Application(addresses, self._temp_dir / name, self.world.random(name), self._counts)
        arguments = () if work == "read_all" else (lambda: self._is_running,)
        return self._programs.start(name, site, partial(getattr(application, work), *arguments))

    def _start_command(self, name: str, site: Site, command: Callable[[Any, Any], object]) -> Program:
        """Start a program that calls `command` with a connection and the store."""
        name = f"{name}-{next(self._numbers)}"

        def main() -> None:
            try:
                with open_cluster(site.addresses, name, 8.0, read_only=False) as cluster:
                    command(cluster, BucketClient(self._bucket, name, threads.sleep))
            except StoreError as error:
                raise CommandError(str(error)) from error

        return self._programs.start(name, site, main)

    def _start_offloader(self, site: Site, *, passes: int = 0, min_size: int = 1) -> Program:
        """Start an offloader that makes a number of separate passes or, by default, keeps running."""
        after = self._rng.choice((0.0, 1.0, 3.0)) if self._is_running else 0.0
        settings = Settings(after, min_size, self._grace, self._rng.choice((1.0, 4.0)))
        if site is self._site and self._sweeps_rarely:
            settings = settings._replace(sweep_seconds=1000.0)

        def connect(database: str) -> Any:
            return open_cluster(f"{site.addresses}/{database}", "offloader", 8.0, read_only=False)

        def offload(cluster: Any, store: Any) -> None:
            create = partial(Offloader, cluster, connect, store, settings)
            for _ in range(passes):
                create().run_once()
            for _result in () if passes else create().follow():
                pass

        program = self._start_command("offloader" if site is self._site else "clone-offloader", site, offload)
        self._offloaders[site].append(program)
        return program

    def _running_offloaders(self, site: Site) -> list[Program]:
        return [each for each in self._offloaders[site] if each.status is None]

    def _wait(self, seconds: float, done: Callable[[], bool] = bool, *, supervise: bool = False) -> bool:
        """Let time pass. With `supervise`, an offloader is started whenever the original has none."""
        end = self.world.now + seconds
        while not done() and self.world.now < end:
            self.world.run(min(end, self.world.now + (0.5 if supervise else POLL_SECONDS)))
            if supervise and not self._running_offloaders(self._site) and HALT_KEY not in self._bucket.objects:
                self._start_offloader(self._site, min_size=self._rng.choice((1, 1, 40)))
        return done()

    def _expect(self, done: Callable[[], bool], otherwise: str) -> None:
        if not self._wait(RECOVERY_TIMEOUT_SECONDS, done):
            raise Violation(otherwise)

    def _complete(self, program: Program) -> None:
        self._expect(lambda: program.status is not None, f"{program.name} never ends")
        if program.status:
            raise Violation(f"{program.name} fails although there are no faults: {program.output}")

    # ---- faults --------------------------------------------------------------------------------------

    def _inject_faults(self) -> None:
        rng, site = self._rng, self._site
        if not self._has_faults:
            return
        self.world.after(rng.expovariate(0.5), self._inject_faults)
        seconds, offloaders = rng.choice((0.05, 1.0, 4.0)) * rng.uniform(0.5, 1.5), self._running_offloaders(site)
        match rng.randrange(8):
            case 0:
                self.world.log(f"!! the store hangs for {2 * seconds:.3f} s")
                self._bucket.hangs_until = self.world.now + 2 * seconds
            case 1 if offloaders:
                rng.choice(offloaders).end()
            case 2 if offloaders:
                rng.choice(offloaders).pause(seconds)
            case 3:
                self._start_offloader(site, passes=rng.choice((0, 1, 2)), min_size=rng.choice((1, 40)))
            case 4:
                site.injector.schedule([Fault(0.0, "kill", (LEADER,), seconds)])
            case 5:
                scenario = SCENARIOS[rng.choice(("left behind", "stale leader"))]
                site.injector.schedule(scenario(rng, 0.0, list(site.founders)))
            case _:
                site.injector.schedule([KINDS[rng.choice(NODE_FAULTS)](rng, 0.0, list(site.founders))])

    def _before_mark(self) -> None:
        """Sometimes strike between an offloader's uploads and its mark. This runs in the offloader's thread."""
        program, chance = self._programs.current, self._rng.random()
        if not self._has_faults or program.home is not self._site:
            return
        if chance < 0.05:
            self.world.after(self._rng.uniform(0.0, 0.005), program.end)
        elif chance < 0.1:
            self._site.injector.schedule([Fault(self._rng.uniform(0.0, 0.005), "kill", (LEADER,), 1.0)])
        elif chance < 0.2:  # a rival sweeps twice, and leaves the blobs on the nodes
            self.world.after(0.0, partial(self._start_offloader, self._site, passes=2, min_size=1000))
            self._counts["overtaken marks"] += 1
            threads.sleep(4.0)

    def _stop_faults(self) -> None:
        if self._has_faults:
            self.world.log("-- peace")
            self._has_faults, self._bucket.fault_chance, self._bucket.hangs_until = False, 0.0, 0.0
            self._site.injector.stop()

    # ---- the clone -----------------------------------------------------------------------------------

    def _run_clone(self) -> None:
        """Run a clone with its own writer and offloader, and then give the store back to the original."""
        rng, clone = self._rng, self._clone
        self.world.log("!! all volumes are cloned")
        self._counts["clones"] += 1
        clone.start_as_clone(self._site)
        writer, is_original_off = self._start_application(clone, "write"), rng.random() < 0.6
        for each in self._running_offloaders(self._site) if is_original_off else ():
            each.end()
        if is_original_off:
            self._stop_faults()
        self._wait(rng.choice((0.0, 2.0)), supervise=not is_original_off)
        self._start_offloader(clone)
        self._wait(rng.uniform(0.0, self._grace / 4), supervise=not is_original_off)
        self._stop_faults()
        self._wait(2 * self._grace, lambda: HALT_KEY in self._bucket.objects, supervise=True)
        self._start_offloader(clone)  # as a supervisor would
        self._wait(1.2 * self._grace, lambda: not self._running_offloaders(clone))
        if HALT_KEY not in self._bucket.objects or self._running_offloaders(clone):
            raise Violation("the clone's offloader is never vetoed")
        for program in (writer, *self._running_offloaders(self._site)):
            program.end()
        for node in clone.nodes.values():
            node.kill()
        self._complete(self._start_command("adopt", self._site, _adopt))

    # ---- the end -------------------------------------------------------------------------------------

    def _end(self) -> None:
        if HALT_KEY in self._bucket.objects:
            raise Violation("the store is halted, although only one cluster uses it")
        for each in self._running_offloaders(self._site):
            each.end()
        self._expect(self._is_quiescent, "the cluster does not become idle")
        # The first pass can itself leave orphans: it copies a blob that an undo shares once for each revision.
        self._complete(self._start_offloader(self._site, passes=2))
        self._wait(self._grace)
        self._complete(self._start_offloader(self._site, passes=1))
        if orphans := self._checker.orphans():
            raise Violation(f"{orphans[0]} is left after two sweeps")
        self._complete(self._start_command("verify", self._site, self._verify))
        for database in ("", NAME) if self._named_id else ("",):
            self._complete(self._start_application(self._site, "read_all", database))
        self._expect(self._is_quiescent, "the cluster does not become idle")
        self._site.checker.check_equal()
        for node in self._site.nodes.values():
            for engine, family in itertools.product(node.state.engines.values(), ("blobs", "kept")):
                if any(_chunks_of_records(engine, family)):
                    raise Violation(f"{node.name} still has the bytes of an offloaded blob")

    def _verify(self, cluster: Any, store: Any) -> None:
        found = verify(OffloadClient(cluster), store, read=True)
        if found.defects or not found.blobs == found.total_blobs == len(self._checker.needed):
            raise Violation(f"{len(self._checker.needed)} objects are needed, but verify reports {found}")

    def _is_quiescent(self) -> bool:
        nodes = list(self._site.nodes.values())
        if not all(node.up for node in nodes) or len({node.engine.applied_index for node in nodes}) > 1:
            return False
        has_leader = any(node.driver.is_ready_leader for node in nodes)
        engines = [engine for node in nodes for engine in node.state.engines.values()]
        return has_leader and not any(engine.packs.is_removing for engine in engines)


def _chunks_of_records(engine: Any, family: str) -> Iterator[bytes]:
    """Yield the keys of the chunks in a family that belong to a committed record rather than to an upload."""
    headers = [engine.reader.visible_header(key) for key, _ in engine.state.store.scan("records", b"")]
    numbers = {header.blob.number for header in headers if header is not None and header.blob is not None}
    for key, _ in engine.state.store.scan(family, b""):
        if len(key) > 8 and int.from_bytes(key[:8], "big") in numbers:
            yield key


def _adopt(cluster: Any, store: Any) -> None:
    Ownership(OffloadClient(cluster), store).adopt()


def run_one(seed: int, mutant: str = "", trace: Trace | None = None) -> Outcome:
    with BY_NAME[mutant]() if mutant else nullcontext():
        return OffloadScenario(seed, trace).run()
