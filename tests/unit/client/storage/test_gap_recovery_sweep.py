"""Whatever interrupts the recovery from a gap in the invalidations, each transaction reads one snapshot.

Snapshots never go back, and include the client's own commits. The steps are the lines that the client executes, on
its event loop and in the thread that begins a transaction. See `gap_recovery.py` for the procedure and the checks.
"""

from __future__ import annotations

import itertools
import logging
from contextlib import ExitStack
from functools import cache, partial

import pytest
import ZODB
from raftstorage import client
from raftstorage.client.cluster.loop import LoopRef
from raftstorage.client.routing.retry import Backoff

from tests.support.client_lines import Tracer
from tests.support.sweeps import COMMON_EVENTS, Event, Run, Step, combine, sweep
from tests.unit.client.storage.gap_recovery import Recovery

LOOP, THREAD = "event loop", "thread"
#: Timing decides about a few lines, such as those of the periodic check of the connections.
MIN_REACHED_SHARE = 0.9
#: A second event comes within this many lines of the first, and in the same thread, because tracing is slow.
MAX_LATER_STEPS = 100


@pytest.fixture(
    params=[
        pytest.param((ZODB.DB, True), id="ZODB"),
        pytest.param((client.open, True), id="open"),
        pytest.param((ZODB.DB, False), id="ZODB without proof"),
        pytest.param((client.open, False), id="open without proof", marks=pytest.mark.thorough),
    ]
)
def start_recovery(request, monkeypatch):
    """A function that returns a new `Recovery`. Its client reconnects without a noticeable pause."""
    monkeypatch.setattr(Backoff, "next", lambda self, random: 0.001)
    with ExitStack() as stack:
        stack.callback(LoopRef().release)
        logging.disable(logging.ERROR)  # ZODB formats a traceback for each load of a deleted object
        stack.callback(logging.disable, logging.NOTSET)
        yield partial(Recovery, *request.param)


@cache
def list_choices(can_fail, injected):
    """No event occurs twice, because the threads that the first has started may still be running."""
    events = [event for event in COMMON_EVENTS if event not in injected]
    return combine([event for event in events if can_fail or event is not Event.FAILURE])


def run_plan(recovery, plan):
    """Return steps that follow the plan's interruptions, and whether all events have happened."""
    pending, steps = list(plan), []

    def on_line(where, point):
        if not pending:
            # A line fails by an asynchronous exception, which the event loop never gets.
            choices = list_choices(where == THREAD and point.can_raise, tuple(recovery.injected))
            steps.append(Step(f"{where}, {point.module.partition('.')[0]}", choices, (where, point)))
            tracers[where].is_done = bool(plan) and len(steps) >= MAX_LATER_STEPS
        elif pending[0].step.location == (where, point):
            recovery.inject(pending.pop(0).events)

    tracers = {where: Tracer(partial(on_line, where)) for where in (LOOP, THREAD)}
    for where, tracer in tracers.items():
        tracer.is_done = bool(plan) and where != plan[0].step.location[0]
    recovery.run(*tracers.values())
    return steps, recovery.injected == [event for each in plan for event in each.events]


def test_an_interruption_at_any_line_breaks_no_snapshot(start_recovery, tmp_path, pytestconfig):
    def run(plan):
        if not plan:
            return Run(steps)
        has_restart = any(Event.RESTART in each.events for each in plan)
        with start_recovery(tmp_path / f"{next(numbers)}" if has_restart else None) as recovery:
            later, is_reached = run_plan(recovery, plan)
        return Run(steps[: plan[0].number + 1] + later, is_reached)

    def find_steps():
        with start_recovery() as recovery:
            return run_plan(recovery, ())[0]

    numbers, repeated = itertools.count(), {step.location for step in find_steps()}
    steps = [step for step in find_steps() if step.location in repeated]
    assert all(sum(step.kind.startswith(where) for step in steps) > 100 for where in (LOOP, THREAD))
    result = sweep(run, pytestconfig.option, pairs=6)
    singles, pairs = ([is_reached for plan, is_reached in result.outcomes if len(plan) == n] for n in (1, 2))
    print(f"{len(steps)} steps; reached {sum(singles)} of {len(singles)}, and {sum(pairs)} of {len(pairs)} pairs")
    assert sum(singles) >= MIN_REACHED_SHARE * len(singles) and any(pairs)


def test_a_late_answer_at_one_line_is_not_saved_as_current_at_a_later_line(start_recovery):
    """This covers all pairs of lines in one run, because the two events do not disturb the recovery."""

    def store_and_check(point):
        if not recovery.cache.is_locked():  # otherwise the other thread has to wait
            recovery.store_late_answers()
            stale_records[point] = recovery.list_stale_records()

    stale_records = {}
    with start_recovery() as recovery:
        recovery.run(Tracer(store_and_check), Tracer(store_and_check))
    assert len(stale_records) > 200
    assert [point for point, oids in stale_records.items() if oids] == []
