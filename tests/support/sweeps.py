"""The plans of a sweep, which interrupts a procedure at each of its steps, as SQLite's crash tests do.

A sweep first runs its procedure without interruption, to find the steps. It then runs the procedure once for each
plan, and compares the outcome with a model.
"""

from __future__ import annotations

import enum
import random
from collections.abc import Collection, Sequence
from typing import NamedTuple

import pytest


class Event(enum.Enum):
    COMMIT = "a commit that touches the same objects"
    FAILURE = "a failure of the step"
    RESTART = "a restart"
    NEW_LEADER = "a change of leader"


#: Each event alone, and the two pairs whose second event meets the recovery from the first.
INTERRUPTIONS = (*((event,) for event in Event), (Event.FAILURE, Event.COMMIT), (Event.COMMIT, Event.RESTART))


class Plan(NamedTuple):
    """Events to inject, in this order, once the procedure has reached its step number `step`."""

    step: int
    #: What the step does, such as the name of a call. It must not differ between runs.
    kind: str
    events: tuple[Event, ...]

    def __str__(self) -> str:
        return f"step {self.step} ({self.kind}): {', then '.join(event.value for event in self.events)}"


def list_plans(steps: Sequence[str], events: Collection[Event] = tuple(Event)) -> list[Plan]:
    """Return a plan for each step and each interruption that consists only of `events`."""
    interruptions = [each for each in INTERRUPTIONS if set(each) <= set(events)]
    return [Plan(number, kind, each) for number, kind in enumerate(steps) for each in interruptions]


def sample_plans(plans: Sequence[Plan], config: pytest.Config, per_kind: int = 1) -> list[Plan]:
    """Return `per_kind` plans for each kind of step and each interruption, or all plans with `--thorough`."""
    if config.option.thorough:
        return list(plans)
    groups: dict[tuple[str, tuple[Event, ...]], list[Plan]] = {}
    for plan in plans:
        groups.setdefault((plan.kind, plan.events), []).append(plan)
    rng = random.Random(config.option.seed)
    chosen = {plan for group in groups.values() for plan in rng.sample(group, min(per_kind, len(group)))}
    return [plan for plan in plans if plan in chosen]
