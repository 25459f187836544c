"""What all simulated runs with several sites share: the sites, their programs, the oracle and waiting."""

from __future__ import annotations

import tempfile
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from unittest import mock

from raftstorage.client.blobs import cache
from raftstorage.client.routing import payload
from raftstorage.client.storage import blob_staging, oids
from raftstorage.client.storage.commit import restore
from raftstorage.client.storage.history import transaction_reader
from raftstorage.ops.sites import replicator

from tests.simulation.node import PACK_WAIT_SECONDS
from tests.simulation.sites.administrator import Administrator
from tests.simulation.sites.applications import Application, ClientResults
from tests.simulation.sites.fault_injector import SiteFaultInjector
from tests.simulation.sites.oracle import Oracle, SiteState
from tests.simulation.sites.programs import Program, Programs
from tests.simulation.sites.site import Site
from tests.simulation.world import Violation, World

#: Time limit for each expected event after the faults have ended.
RECOVERY_TIMEOUT_SECONDS = 60.0
#: How often a run checks a condition that it waits for.
POLL_SECONDS = 0.02
#: Client sizes and timeouts, with the values that a run may use instead, because its transactions are few and
#: small.
SCALED = (
    (transaction_reader, "PAGE_BYTES", (200, 1000, 1 << 20)),
    (payload, "MAX_PART_BYTES", (300, 1 << 18)),
    (restore, "WINDOW_TRANSACTIONS", (3, 64)),
    (blob_staging, "BLOB_CHUNK_BYTES", (40,)),
    (oids, "MIN_RANGE_SIZE", (4,)),
    (oids, "MAX_RANGE_SIZE", (16,)),
    (replicator, "REPORT_INTERVAL_SECONDS", (0.5, 2.0)),
    (replicator, "MAX_BACKOFF_SECONDS", (2.0,)),
    (replicator, "STANDBY_TIMEOUT_SECONDS", (4.0,)),
    (cache, "sync", (lambda descriptor: None,)),
)


@dataclass(frozen=True)
class Outcome:
    failure: str
    digest: str
    counts: Counter[str]


def format_totals(outcomes: Sequence[Outcome]) -> str:
    counts = sum((each.counts for each in outcomes), Counter[str]())
    return ", ".join(f"{count:,} {what}" for what, count in counts.items())


class Scenario:
    """Base class of a simulated run. `names` has one hexadecimal digit per site, starting with the primary."""

    def __init__(self, world: World, names: str, sizes: Sequence[int] = (1, 3, 3, 3)) -> None:
        self.world = world
        self._rng = rng = world.random("run")
        waits = rng.choice((PACK_WAIT_SECONDS, 1000.0))
        self._sites = [
            Site(world, name, rng, [f"writer-{name}", f"reader-{name}", f"follow-{name}0"], waits, sizes)
            for name in names
        ]
        self._oracle = Oracle(world, *names)
        for site in self._sites:
            site.checker.applied_first = partial(self._oracle.applied, site.name)
        self._results = ClientResults()
        self._programs = Programs(world, self._sites)
        self._administrator = Administrator(self._programs, self._oracle)
        self._injector = SiteFaultInjector(world, self._sites, self._administrator.followers)
        self._applications: dict[Application, Program] = {}
        self._is_running = True

    def run(self) -> Outcome:
        """Run the simulation. A Violation is returned in the outcome."""
        failure = ""
        try:
            with self.world.running(), self._scaled(), self._programs.in_simulation():
                self._run()
        except Violation as violation:
            failure = str(violation)
        past, counts = self._oracle, self._results.counts
        counts.update(
            {
                "commits": len(self._results.acknowledged),
                "transactions replicated": past.replicated,
                "packs replicated": past.packs,
                "promotions": sum(len(each.promotions) for each in past.sites.values()),
                "forced promotions": len(past.forced_at),
                "membership changes": sum(site.operator.changes for site in self._sites),
                "snapshots": sum(site.checker.snapshots for site in self._sites),
            }
        )
        return Outcome(failure, self.world.digest, counts)

    @contextmanager
    def _scaled(self) -> Iterator[None]:
        with ExitStack() as stack:
            self._temp_dir = Path(stack.enter_context(tempfile.TemporaryDirectory()))
            for module, name, values in SCALED:
                stack.enter_context(mock.patch.object(module, name, self._rng.choice(values)))
            yield

    def _run(self) -> None:
        raise NotImplementedError

    def _start(self, kind: type[Application], home: Site, sites: list[Site]) -> None:
        name = f"{kind.__name__.lower()}-{home.name}"
        application = kind(
            self.world, name, self._oracle, self._results, self._temp_dir, [each.addresses for each in sites]
        )
        self._applications[application] = self._programs.start(
            name, home, lambda: application.run(lambda: self._is_running)
        )

    def _site_state(self, site: Site) -> SiteState:
        return self._oracle.sites[site.name]

    def _wait(self, seconds: float, done: Callable[[], bool] = bool) -> bool:
        end = self.world.now + seconds
        while not done() and self.world.now < end:
            self.world.run(min(end, self.world.now + POLL_SECONDS))
        return done()

    def _expect(self, done: Callable[[], bool], otherwise: str) -> None:
        if not self._wait(RECOVERY_TIMEOUT_SECONDS, done):
            raise Violation(otherwise)

    def _await(self, programs: list[Program]) -> None:
        if not self._wait(3 * RECOVERY_TIMEOUT_SECONDS, lambda: all(each.status is not None for each in programs)):
            raise Violation("a promotion never ends")
        self._wait(self._rng.choice((0.1, 1.0)))

    def _stop_faults(self) -> None:
        self.world.log("-- peace")
        self._injector.end()
