"""A trial: a fault befalls a cluster again and again under real clients, and all that they were told is checked.

Writers, readers, the wait for the recovery and the checks are the same for all; see `catalogue` for the drills.
"""

from __future__ import annotations

import tempfile
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Self, TypeVar

from raftstorage.ops.drills.catalogue import Drill
from raftstorage.ops.drills.crowd import Readers, Writers
from raftstorage.ops.drills.drill_root import clear, prepare, read_marks
from raftstorage.ops.drills.objects import PLACE
from raftstorage.ops.drills.outcome import Limits, Outcome, Strike
from raftstorage.ops.drills.report import Answered, analyse, gaps, longest_gap, stale
from raftstorage.ops.drills.site import Site, await_whole

#: Commits that must be acknowledged after one step before the next.
COMMITS_BETWEEN = 20
#: Seconds that a cluster has to be whole before a drill.
_PATIENCE = 60.0
Answer = TypeVar("Answer", bound=Answered)


@dataclass(frozen=True, slots=True)
class Load:
    """What goes on meanwhile. `seconds_between`: from one fault to the next at least. `wait_timeout`: how long a
    client waits for a node."""

    writers: int = 4
    readers: int = 1
    seconds_between: float = 3.0
    wait_timeout: float = 30.0


@dataclass(frozen=True, slots=True)
class Period:
    """When a drill was done, in seconds of the clock of `Ack`."""

    drill: Drill
    strikes: tuple[Strike, ...]
    begun: float
    ended: float


def choose(drill: Drill, site: Site) -> Sequence[Sequence[str]]:
    """The nodes that the fault would befall now. CommandError: the cluster is not whole, or would have no majority
    left."""
    state = await_whole(site, timeout=_PATIENCE)
    groups = drill.victims(state, site)
    for names in groups:
        state.check_majority(names)
    return groups


def run(drill: Drill, site: Site, load: Load, limits: Limits, say: Callable[[str], None]) -> Outcome:
    """CommandError when the cluster is not whole, would have no majority left, or does not recover."""
    choose(drill, site)
    with Trial(site, load, say) as trial:
        period = trial.strike(drill)
        trial.finish()
    return trial.outcome(period, limits)


class Trial:
    """A site under clients, from the context's begin until `finish`: drills may be done one after the other. What
    the clients store is removed at its end."""

    def __init__(self, site: Site, load: Load, say: Callable[[str], None]) -> None:
        self._site = site
        self._load = load
        self._say = say
        self._committed: dict[str, list[str]] = {}

    def __enter__(self) -> Self:
        load, addresses = self._load, self._site.addresses
        with ExitStack() as stack:
            self._since = prepare(addresses, load.writers, load.wait_timeout)
            stack.callback(self._clear)
            logs = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="raftstorage-drill-")))
            given = addresses, load.wait_timeout, logs
            self._writers = stack.enter_context(Writers(load.writers, *given))
            self._readers = stack.enter_context(Readers(load.readers, *given, "snapshot"))
            self._witness = stack.enter_context(Readers(1, *given, "linearizable"))
            self._crowds = self._writers, self._readers, self._witness
            for crowd in self._crowds:
                crowd.wait_ready()
            for crowd in self._crowds:
                crowd.wait_answers()
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *exception: object) -> None:
        self._stack.close()

    def strike(self, drill: Drill) -> Period:
        """Does the drill, as often as it says. Returns when all nodes are there again."""
        begun = time.monotonic()
        self._writers.wait_commits(begun, max(COMMITS_BETWEEN, self._load.writers))
        strikes: list[Strike] = []
        for _ in range(drill.times):
            for names in choose(drill, self._site):
                strikes.append(self._strike(drill, names))
                times = sorted(ack.acknowledged for ack in self._writers.acks)
                gap = longest_gap(times, strikes[-1].begun, times[-1])
                told = f"{strikes[-1].what}, {strikes[-1].leader} leads; no commit for {gap:.2f} s"
                self._say(f"{drill.name} {len(strikes)}: {told}")
        return Period(drill, tuple(strikes), begun, time.monotonic())

    def _strike(self, drill: Drill, names: Sequence[str]) -> Strike:
        site, writers = self._site, self._writers
        voters = len(await_whole(site).voters)
        begun = time.monotonic()
        kept = site.inject(drill.fault, names)
        writers.wait_commits(begun if kept is None else time.monotonic(), COMMITS_BETWEEN)
        _wait_until(begun + drill.lasting)
        healed = time.monotonic()
        site.heal(drill.fault, names)
        after = await_whole(site, voters)
        whole = time.monotonic()
        # Some commits with all nodes there come before the next fault.
        writers.wait_commits(whole, COMMITS_BETWEEN)
        _wait_until(begun + self._load.seconds_between)
        return Strike(tuple(names), drill.fault.value, begun, healed, whole, after.leader, kept)

    def finish(self) -> None:
        """Has the clients end what they are at, and reads all commits back."""
        for crowd in self._crowds:
            crowd.stop()
        self._say(f"{len(self._writers.acks):,} commits acknowledged; reading all back")
        self._committed = read_marks(self._site.addresses, self._load.wait_timeout, self._since)

    def outcome(self, period: Period, limits: Limits) -> Outcome:
        """What came of one of the drills, after `finish`. Every commit of the trial is checked; what is plotted is
        of that drill alone."""

        def during(answers: Sequence[Answer]) -> tuple[Answer, ...]:
            return tuple(each for each in answers if period.begun <= each.acknowledged <= period.ended)

        acks, reads, witnessed = self._writers.acks, self._readers.each, self._witness.each
        times = [strike.begun for strike in period.strikes]
        burnt = {
            ack for ack in acks if ack.uid not in self._committed and any(s.took(ack) for s in period.strikes)
        }
        left = [ack for ack in acks if ack not in burnt]
        return Outcome(
            drill=period.drill,
            commits=analyse(
                acks,
                times,
                self._committed,
                end=period.ended,
                seconds=period.ended - period.begun,
                writers=self._load.writers,
                retries=self._writers.retries,
                burnt=burnt,
            ),
            strikes=period.strikes,
            read_gaps=gaps(reads, times, period.ended),
            wrong=(*self._readers.wrong, *self._witness.wrong, *stale(witnessed, left)),
            limits=limits,
            acks=during(acks),
            reads=during([*reads, *witnessed]),
            begun=period.begun,
        )

    def _clear(self) -> None:
        """Says so when it cannot: why a drill failed matters more."""
        from transaction.interfaces import TransientError

        try:
            clear(self._site.addresses, self._load.wait_timeout)
        except TransientError as error:
            self._say(f"root()[{PLACE!r}] is left in the database: {error}")


def _wait_until(moment: float) -> None:
    time.sleep(max(0.0, moment - time.monotonic()))
