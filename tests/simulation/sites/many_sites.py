"""Model test of promotions among three sites and a fourth site that replicates from a backup.

An operator promotes arbitrary sites, concurrently and repeatedly, and points sites at arbitrary
sources, while nodes, links and commands fail. The oracle (`past.Oracle`) checks after every log entry
that at most one site accepts writes unless a promotion was forced.

Run it with `python -m tests.simulation.sites.many_sites --seeds N`.
"""

from __future__ import annotations

import re
from contextlib import nullcontext, suppress
from functools import partial

# Commands import these modules lazily, but they must be loaded before the simulation patches them.
import raftstorage.ops.sites.sources  # noqa: F401
from raftstorage.client.backup.archive import Archive
from raftstorage.client.backup.locations import open_store
from raftstorage.client.backup.stores import BackupError
from raftstorage.ops.backups.job import open_backup_job
from raftstorage.ops.sites.replicator import EXPECTED_ERRORS

from tests.simulation.command_line import run_seeds
from tests.simulation.mutants.sites import MANY_SITES_MUTANTS
from tests.simulation.sites.applications import Writer
from tests.simulation.sites.programs import Program
from tests.simulation.sites.scenario import RECOVERY_TIMEOUT_SECONDS, Outcome, Scenario, format_totals
from tests.simulation.sites.site import Site
from tests.simulation.sites.threads import sleep
from tests.simulation.world import Trace, Violation, World

#: Share of the runs in which the operator may use `--force`.
FORCED_SHARE = 0.25
BACKUP_INTERVAL_SECONDS = 1.5
#: Most sites have one node, so that the time goes into promotions. The runs with two sites cover larger clusters.
CLUSTER_SIZES = (1, 1, 1, 3)


class ManySites(Scenario):
    def __init__(self, seed: int, trace: Trace | None = None) -> None:
        super().__init__(World(f"many sites {seed}", trace), "abcd", CLUSTER_SIZES)
        self._may_force = self._rng.random() < FORCED_SHARE
        self._backed_up = self._sites[0]

    def _run(self) -> None:
        rng, (first, second, third, fourth) = self._rng, self._sites
        for site in self._sites:
            site.start()
        self._start(Writer, first, [first, rng.choice(self._sites[1:])])
        self._expect(lambda: bool(self._results.acknowledged), "the first site does not start")
        self._programs.start("backup", first, self._back_up)
        self._follow(second, first.addresses)
        self._follow(third, first.addresses)
        self._follow(fourth, f"backup:{self._temp_dir / 'backup'}")
        self._expect(
            lambda: all(self._site_state(site).role.caught_up_at for site in self._sites[1:]),
            "a secondary site never catches up",
        )
        if rng.random() < 0.4:
            self._follow(third, second.addresses, stop_others=True)
        for site in rng.sample(self._sites[1:], 2):
            self._start(Writer, site, rng.choice(([site], [site, self._choose_other(site)])))
        self._injector.begin()
        for _ in range(rng.randint(3, 6)):
            self._promote_some()
            self._change_some_sources()
            self._wait(rng.uniform(0.0, 1.5))
        self._finish()

    def _back_up(self) -> None:
        while self._is_running:
            with suppress(BackupError, *EXPECTED_ERRORS):
                archive = Archive(open_store(str(self._temp_dir / "backup")))
                with open_backup_job(archive, self._backed_up.addresses, 2.0, "backup") as job:
                    job.run()
            sleep(BACKUP_INTERVAL_SECONDS)

    def _follow(self, target: Site, source: str, *, stop_others: bool = False) -> None:
        self.world.log(f"-- site {target.name} is to follow {source}")
        self._administrator.add_follower(source, target, stop_others=stop_others)

    def _choose_other(self, site: Site) -> Site:
        return self._rng.choice([each for each in self._sites if each is not site])

    def _primaries(self) -> list[Site]:
        return [site for site in self._sites if site.name in self._oracle.writing]

    def _promote_some(self) -> None:
        """Run up to three promotions, which may overlap. A paused command may outlive later rounds."""
        rng, awaited = self._rng, list[Program]()
        for _ in range(rng.randint(1, 3)):
            target = rng.choice([site for site in self._sites if site not in self._primaries()] or self._sites)
            named = rng.choice((None, None, self._choose_other(target), *self._primaries() * 2))
            force = self._may_force and rng.random() < 0.4
            if force and rng.random() < 0.6:
                self._injector.break_link(rng.uniform(3.0, 12.0))
            program = self._administrator.promote(
                target,
                force=force,
                site=named.addresses if named is not None and named is not target else "",
            )
            fault = rng.choice((None, None, None, program.end, partial(program.pause, rng.uniform(0.5, 15.0))))
            if fault is None:
                awaited.append(program)
            elif rng.random() < 0.5:
                self._oracle.on_stop = fault
            else:
                self.world.after(rng.uniform(0.0, 30 * target.link.conditions.delay[1]), fault)
            self._wait(rng.choice((0.0, 0.0, 0.05, 1.0)))
        self._await(awaited)
        self._oracle.on_stop = lambda: None

    def _change_some_sources(self) -> None:
        rng, primaries = self._rng, self._primaries()
        if primaries and rng.random() < 0.7:
            self._backed_up = rng.choice(primaries)
        for target in self._sites:
            if target not in primaries and rng.random() < 0.4:
                source = rng.choice(primaries) if primaries and rng.random() < 0.8 else self._choose_other(target)
                self._follow(target, source.addresses, stop_others=rng.random() < 0.6)

    def _finish(self) -> None:
        """Check that without a forced promotion the documented commands bring all sites together again."""
        self._stop_faults()
        self._await(self._administrator.promoters)
        self._check_refusals()
        if self._oracle.forced_at:
            return
        self._complete_interrupted_promotion()
        (primary,) = self._primaries()
        self._backed_up = primary
        secondaries = [site for site in self._sites if site is not primary]
        for site in secondaries:
            self._follow(site, primary.addresses, stop_others=True)
        self._is_running = False
        self._await(list(self._applications.values()))
        if failed := [each for each in self._applications.values() if each.status]:
            raise Violation(f"{failed[0].name} fails: {failed[0].output[-1]}")
        self._results.check(self._oracle, self._site_state(primary).last)
        for site in secondaries:
            if not self._wait(RECOVERY_TIMEOUT_SECONDS, partial(self._has_settled, site, primary)):
                raise Violation(f"site {site.name} does not catch up with the primary site {primary.name}")

    def _check_refusals(self) -> None:
        """A site that a refusal names as the primary must have been one."""
        for program in self._administrator.promoters:
            if named := re.search(r"(\w)\S* is the primary site and accepts writes", " ".join(program.output)):
                self._results.counts["refused promotions"] += 1
                if named[1] != self._oracle.first and not self._oracle.sites[named[1]].promotions:
                    raise Violation(f"{program.name} names site {named[1]}, which never accepted writes")

    def _complete_interrupted_promotion(self) -> None:
        if self._primaries():
            return
        fenced = max(
            (site for site in self._sites if self._site_state(site).role.is_fenced),
            key=lambda site: self._site_state(site).role.lineage.promoted_at,
        )
        (successor,) = (site for site in self._sites if site.has(self._site_state(fenced).role.site))
        for _ in range(4):  # a node may still be recovering from the last fault
            if not self._primaries():
                self._await([self._administrator.promote(successor, site=fenced.addresses)])
        if not self._primaries():
            raise Violation(f"no site accepts writes, and site {successor.name} cannot be promoted")

    def _has_settled(self, site: Site, primary: Site) -> bool:
        """Whether `site` has caught up, or is refused because a pack has removed the proof of a common history."""
        site_state, primary_state = self._site_state(site), self._site_state(primary)
        if (
            site_state.role.replication_id
            and site_state.role.site == primary.addresses
            and site_state.last is primary_state.last
        ):
            return True
        followers = [each for each in self._administrator.followers.values() if each.home is site]
        is_refused = any("cannot verify" in line for each in followers for line in each.output)
        self._results.counts["unverifiable histories"] += is_refused
        return is_refused and site_state.last.tid <= primary_state.packed


def run_many_sites(seed: int, mutant: str = "", trace: Trace | None = None) -> Outcome:
    with MANY_SITES_MUTANTS[mutant]() if mutant else nullcontext():
        return ManySites(seed, trace).run()


if __name__ == "__main__":
    about = "Runs four sites for each seed, and promotes them in any order while things break."
    run_seeds(about, run_many_sites, MANY_SITES_MUTANTS, format_totals)
