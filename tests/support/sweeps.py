"""Sweeps, which interrupt a procedure at each of its steps, as SQLite's crash tests do.

A sweep first runs its procedure without interruption, to find the steps. It then runs the procedure once for each
interruption. Those runs reveal the steps of the recovery, so the sweep continues with pairs: an interruption,
and a second event at a later step. Every run compares its outcome with a model.
"""

from __future__ import annotations

import enum
import random
from collections import defaultdict
from collections.abc import Callable, Collection, Hashable, Iterable, Iterator, Sequence
from itertools import islice, zip_longest
from typing import Any, NamedTuple, TypeAlias

#: `--thorough` runs this many times as many pairs as CI.
THOROUGH_PAIRS_FACTOR = 30
#: The pairs are drawn from about this many candidates, because all pairs would not fit into memory.
MAX_CANDIDATES = 10_000


class Event(enum.Enum):
    COMMIT = "a commit that touches the same objects"
    FAILURE = "a failure of the step"
    RESTART = "a restart"
    NEW_LEADER = "a change of leader"
    POWER_CUT = "a power cut"
    SHUTDOWN = "a clean shutdown"
    DISCONNECT = "the loss of the client's connections"
    EXPIRY = "the expiry of idle uploads"
    VETO = "a clone's veto"


Events: TypeAlias = tuple[Event, ...]

COMMON_EVENTS = (Event.COMMIT, Event.FAILURE, Event.RESTART, Event.NEW_LEADER)
#: Events that also occur together, at one step.
COMBINATIONS = ((Event.FAILURE, Event.COMMIT), (Event.COMMIT, Event.RESTART))


def combine(events: Collection[Event]) -> list[Events]:
    """Return each of `events` alone, and the COMBINATIONS that consist only of `events`."""
    return [(event,) for event in events] + [each for each in COMBINATIONS if set(each) <= set(events)]


class Step(NamedTuple):
    """What a procedure is about to do, and the events that can be injected there."""

    #: The name of a call, for example. It must not differ between runs with the same interruptions.
    kind: str
    choices: Sequence[Events]
    #: Identifies the step in a procedure whose steps do not always come in the same order.
    location: Any = None


class Interruption(NamedTuple):
    """Events to inject, in this order, once the procedure has reached `step`, its step number `number`."""

    number: int
    step: Step
    events: Events

    def __str__(self) -> str:
        where = self.step.kind if self.step.location is None else f"{self.step.kind}, at {self.step.location}"
        return f"step {self.number} ({where}): {', then '.join(event.value for event in self.events)}"


#: The interruptions of one run, in the order of their steps.
Plan: TypeAlias = tuple[Interruption, ...]


class Run(NamedTuple):
    """All steps of a run, including those of a recovery, and a summary of how the run has ended."""

    steps: Sequence[Step]
    outcome: Any = None


class StepRecorder:
    """Records the steps of a repeatable run, and finds the steps at which `plan` interrupts the run."""

    def __init__(self, plan: Plan) -> None:
        self._steps: list[Step] = []
        self._pending = list(plan)

    def begin_step(self, step: Step) -> Events:
        """Record a step, and return the events to inject before it."""
        self._steps.append(step)
        if self._pending and self._pending[0][:2] == (len(self._steps) - 1, step):
            return self._pending.pop(0).events
        return ()

    def finish(self, outcome: Any = None) -> Run:
        assert not self._pending, f"the run is not repeatable: it has not reached {self._pending[0]}"
        return Run(self._steps, outcome)


class Options(NamedTuple):
    """The options of pytest that select the plans. `pytestconfig.option` has the same attributes."""

    seed: int
    thorough: bool


class Result(NamedTuple):
    """The kinds of the steps without an interruption, the kinds of all steps, and the outcome of each plan."""

    steps: list[str]
    kinds: set[str]
    outcomes: list[tuple[Plan, Any]]

    @property
    def distinct_outcomes(self) -> set[Any]:
        return {outcome for _, outcome in self.outcomes}

    def list_interrupted_recoveries(self) -> list[str]:
        """Return the kinds of the interrupted steps that only a recovery has."""
        return sorted({plan[-1].step.kind for plan, _ in self.outcomes} - set(self.steps))


def sweep(
    run: Callable[[Plan], Run],
    options: Options,
    *,
    pairs: int,
    per_kind: int = 1,
    is_in_ci: Callable[[Interruption], bool] = lambda interruption: True,
) -> Result:
    """Run a procedure with single interruptions, and then with pairs.

    `--thorough` runs all single interruptions, and THOROUGH_PAIRS_FACTOR times as many pairs.

    Args:
        run: Runs the procedure with the interruptions of a plan, and checks the outcome.
        options: The seed of the sample, and whether to be thorough.
        pairs: The number of pairs that CI runs.
        per_kind: The number of single interruptions that CI runs for each kind of step and each choice of events.
        is_in_ci: Selects the single interruptions for CI, which are also the first halves of its pairs.
    """
    rng, kinds, outcomes = random.Random(options.seed), set[str](), list[tuple[Plan, Any]]()

    def run_plan(plan: Plan) -> Sequence[Step]:
        try:
            steps, outcome = run(plan)
        except BaseException as error:
            error.add_note(f"--seed={options.seed}, {'; '.join(map(str, plan)) or 'no interruption'}")
            raise
        kinds.update(step.kind for step in steps)
        if plan:
            outcomes.append((plan, outcome))
        return steps

    steps = run_plan(())
    singles, strata = _list_interruptions(steps), _list_strata(frozenset(kinds))
    if not options.thorough:
        groups = _group(filter(is_in_ci, singles), lambda each: (each.step.kind, each.events))
        singles = [each for group in groups for each in rng.sample(group, min(per_kind, len(group)))]
    candidates: list[Plan] = []
    count = pairs * (THOROUGH_PAIRS_FACTOR if options.thorough else 1)
    for first in singles:
        later = _list_interruptions(run_plan((first,)), first.number + 1)
        all_pairs: list[Plan] = [(first, second) for second in later if len(second.events) == 1]
        candidates += islice(_stratify(all_pairs, strata, rng), max(count, MAX_CANDIDATES) // len(singles) + 1)
    for plan in islice(_stratify(candidates, strata, rng), count):
        run_plan(plan)
    return Result([step.kind for step in steps], kinds, outcomes)


def _list_interruptions(steps: Sequence[Step], start: int = 0) -> list[Interruption]:
    numbered = enumerate(steps[start:], start)
    return [Interruption(number, step, events) for number, step in numbered for events in step.choices]


def _list_strata(undisturbed_kinds: Collection[str]) -> list[Callable[[Plan], Hashable]]:
    """Return the keys over which a sample of pairs is spread evenly, the most important first.

    Half of the second events hit a kind of step that only a recovery has. A rare kind is as likely as a kind that
    the procedure repeats all the time. The order of magnitude of the distance favours the steps that come soon.
    """
    return [
        lambda plan: plan[1].step.kind in undisturbed_kinds,
        lambda plan: (plan[0].events, plan[1].events),
        lambda plan: plan[1].step.kind,
        lambda plan: (plan[1].number - plan[0].number).bit_length(),
    ]


def _group(items: Iterable[Any], key: Callable[[Any], Hashable]) -> list[list[Any]]:
    groups = defaultdict(list)
    for item in items:
        groups[key(item)].append(item)
    return list(groups.values())


def _stratify(plans: list[Plan], keys: Sequence[Callable[[Plan], Hashable]], rng: random.Random) -> Iterator[Plan]:
    """Yield the plans in a random order in which the groups by the first key take turns, and so on within each."""
    if not keys:
        yield from rng.sample(plans, len(plans))
        return
    groups = _group(plans, keys[0])
    rng.shuffle(groups)
    for turn in zip_longest(*(_stratify(group, keys[1:], rng) for group in groups)):
        yield from filter(None, turn)
