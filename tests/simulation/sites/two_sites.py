"""A run with two sites: replication, up to three promotions back and forth, and a final recovery phase."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import nullcontext
from functools import partial

from tests.simulation.faults import LEADER, Fault
from tests.simulation.mutants.sites import BY_NAME
from tests.simulation.node import PACK_WAIT_SECONDS
from tests.simulation.sites.applications import Reader, Writer
from tests.simulation.sites.scenario import Outcome, Scenario
from tests.simulation.sites.site import Site
from tests.simulation.world import Trace, Violation, World
from tests.support.engine_commands import everything

#: Range of the time between two promotions.
WORK_SECONDS = (1.0, 8.0)
#: Number of promotion attempts that may fail before the faults are stopped.
TRIES = 4


class TwoSites(Scenario):
    def __init__(self, seed: int, trace: Trace | None = None) -> None:
        super().__init__(World(f"sites {seed}", trace), "ab")
        self._primary, self._secondary = self._sites

    def _run(self) -> None:
        rng, (first, second) = self._rng, self._sites
        for site in self._sites:
            site.start()
        self._start(Writer, first, rng.choice(([first], self._sites)))
        self._expect(lambda: bool(self._results.acknowledged), "the first site does not start")
        self._wait(rng.choice((0.0, 4.0)))  # the first copy may be of a database that was packed
        self._administrator.follow(first, second)
        self._expect(lambda: bool(self._site_state(second).role.replication_id), "the second site does not follow")
        self._injector.begin()
        self._start(Writer, second, rng.sample(self._sites, 2))
        self._start(Reader, first, rng.choice(([first], rng.sample(self._sites, 2))))
        self._start(Reader, second, [second])
        for _ in range(rng.choice((0, 1, 1, 2, 3))):
            self._wait(rng.uniform(*WORK_SECONDS))
            if not self._site_state(self._secondary).role.replication_id:
                break
            self._switch_primary()
        self._wait(rng.uniform(*WORK_SECONDS))
        self._end()

    # ---- promotions ----------------------------------------------------------------------------------

    def _switch_primary(self) -> None:
        """Promote the secondary site, retrying until it works, and make the old primary replicate from it."""
        rng, old, new = self._rng, self._primary, self._secondary
        force = rng.random() < 0.35
        if rng.random() < 0.4:
            self._pause_writes(rng.uniform(2.0, 10.0))
        elif rng.random() < 0.6:
            self._drop_next_commit_response(old)
        if force:
            self._make_unreachable(old)
        for _ in range(TRIES):
            if not self._is_promoted():
                self._try_to_promote(force)
        if not self._is_promoted():
            self._stop_faults()
        for _ in range(TRIES):
            if not self._is_promoted():
                self._await([self._administrator.promote(new)])
        if not self._is_promoted():
            raise Violation(f"site {new.name} cannot be promoted although there are no faults")
        self._primary, self._secondary = new, old
        self._wait(rng.choice((0.0, 2.0)))
        self._administrator.follow(new, old)

    def _pause_writes(self, seconds: float) -> None:
        """Pause commits, so that packs reach the last transaction and the old primary has no unreplicated ones."""
        for each in self._applications:
            if isinstance(each, Writer):
                each.idle_until = self.world.now + seconds
        self._wait(self._rng.uniform(0.0, 2.0))

    def _drop_next_commit_response(self, site: Site) -> None:
        """Drop the response to the site's next commit, which the other site may or may not replicate."""
        rng, writers = self._rng, list[str]()
        self._oracle.on_commit = lambda db_state: writers.append(db_state.transaction_id.split()[0].decode())
        self.world.run(self.world.now + 2.0, lambda: bool(writers))
        self._oracle.on_commit = lambda db_state: None
        if writers:
            site.deafen(writers[0], rng.uniform(1.0, 10.0))
            self._wait(rng.choice((0.0, 0.3)))

    def _is_promoted(self) -> bool:
        return self._secondary.name in self._oracle.writing

    def _make_unreachable(self, site: Site) -> None:
        """Make the site unreachable from the other site, shortly before or during a forced promotion."""
        rng = self._rng
        at, seconds = rng.choice((0.0, rng.uniform(0.0, 1.0))), rng.uniform(1.0, 12.0)
        if rng.random() < 0.6:
            self.world.after(at, lambda: self._injector.break_link(seconds))
        else:
            site.injector.schedule([Fault(at, "cut the power of", (), seconds)])

    def _try_to_promote(self, force: bool) -> None:
        """Run `promote`, and inject a fault at a random time or right after the old primary is fenced."""
        rng, promote = (
            self._rng,
            partial(self._administrator.promote, self._secondary, force=force),
        )
        first, round_trip = promote(), self._secondary.link.conditions.delay[1]
        awaited, seconds = [first], rng.uniform(0.5, 4.0)

        def overtake(seconds: float) -> None:
            if late := [each for each in self._administrator.followers.values() if rng.random() < 0.2]:
                late[0].pause(seconds)
            first.pause(seconds)
            # A command that has not yet read its cluster's role behaves like one that is run later, and would
            # correctly reverse the next promotion. The next promotion therefore waits for it.
            awaited[:] = [promote()] if first.has_dialled_other_site else [first, promote()]

        fault: Callable[[], object] = rng.choice(
            (
                lambda: None,
                first.end,
                partial(first.pause, seconds),
                partial(overtake, seconds),
                partial(overtake, 10 + 3 * seconds),  # possibly until after the next promotion
                lambda: awaited.append(promote()),
                partial(self._injector.break_link, seconds),
                partial(rng.choice(self._sites).injector.schedule, [Fault(0.0, "kill", (LEADER,), seconds)]),
            )
        )
        if rng.random() < 0.5:
            self._oracle.on_stop = lambda: self.world.after(rng.uniform(0.0, 4 * round_trip), fault)
        else:
            self._wait(rng.uniform(0.0, 30 * round_trip))
            fault()
        self._await(awaited)
        self._oracle.on_stop = lambda: None

    # ---- the end -------------------------------------------------------------------------------------

    def _end(self) -> None:
        self._stop_faults()
        self._await(self._administrator.promoters)
        written, other = self._site_state(self._primary), self._site_state(self._secondary)
        self._expect(lambda: not written.role.site, "the old primary is never fenced")
        last = written.last
        self._expect(lambda: written.last is not last, "nothing is committed after all faults")
        last, both = written.last, [each for each in self._applications if len(each.sites) > 1]
        self._expect(
            lambda: all(each.seen.descends_from(last) for each in both),
            "a client does not switch to the new primary",
        )
        self._is_running = False
        self._expect(
            lambda: all(each.status is not None for each in self._applications.values()), "a call never ends"
        )
        if failed := [each for each in self._applications.values() if each.status]:
            raise Violation(f"{failed[0].name} fails: {failed[0].output[-1]}")
        self._results.check(self._oracle, written.last)
        self._expect(partial(self._is_quiescent, self._primary), "the primary site does not become idle")
        is_given_up = other.role.is_fenced and self._oracle.states[other.role.common_tid] in self._oracle.forced_at
        if not written.last.descends_from(other.last):
            if not is_given_up:
                raise Violation("the old primary has unreplicated transactions, and does not report which")
            return
        if is_given_up and other.collected_after is other.last:  # it may not become a secondary in this case
            return
        self._expect(lambda: other.last is written.last and other.readable, "the other site does not catch up")
        self._expect(partial(self._is_quiescent, self._secondary), "the secondary site does not become idle")
        self._check_equal()

    def _is_quiescent(self, site: Site) -> bool:
        """Return whether all members have the same applied index, and no pack is in progress."""
        nodes = site.members()
        if not all(node.up for node in nodes) or len({node.engine.applied_index for node in nodes}) > 1:
            return False
        return all(node.engine.packs.pack_state().phase in ("", "done") for node in nodes)

    def _check_equal(self) -> None:
        """Check that both sites have the same transactions, unless there was a missed pack or a promotion."""
        for site in self._sites:
            site.checker.check_equal()

        def same() -> bool:
            one, other = (everything(site.members()[0].engine) for site in self._sites)
            return one == other

        if not any(each.missed or each.promotions for each in self._oracle.sites.values()):
            self._expect(same, "the sites do not converge")


class MissedPack(TwoSites):
    """The only fault is a pause of replication, which outlasts the time for which packs wait."""

    def _run(self) -> None:
        first, second = self._sites
        for site in self._sites:
            for node in site.nodes.values():
                node.pack_wait_seconds = PACK_WAIT_SECONDS
            site.start()
        self._start(Writer, first, [first])
        self._expect(lambda: bool(self._results.acknowledged), "the first site does not start")
        self._administrator.follow(first, second)
        self._expect(lambda: self._oracle.replicated > 0, "the second site does not follow")
        self._start(Reader, second, [second])
        seconds = 4 * PACK_WAIT_SECONDS
        for follower in self._administrator.followers.values():
            follower.pause(seconds)
        self._wait(seconds)
        self._end()


def run_missed_pack(seed: int, mutant: str = "") -> Outcome:
    with BY_NAME[mutant]() if mutant else nullcontext():
        return MissedPack(seed).run()


def run_one(seed: int, mutant: str = "", trace: Trace | None = None) -> Outcome:
    with BY_NAME[mutant]() if mutant else nullcontext():
        return TwoSites(seed, trace).run()
