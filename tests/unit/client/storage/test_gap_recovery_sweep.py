"""Whatever interrupts the recovery from a gap in the invalidations, each transaction reads one snapshot.

Snapshots never go back, and include the client's own commits. The steps are the lines that the client executes, on
its event loop and in the thread that begins a transaction. See `gap_recovery.py` for the procedure and the checks.
"""

from __future__ import annotations

import logging
from contextlib import ExitStack
from functools import partial

import pytest
import ZODB
from raftstorage import client
from raftstorage.client.cluster.loop import LoopRef
from raftstorage.client.routing.retry import Backoff

from tests.support.client_lines import Breakpoint, Tracer
from tests.support.sweeps import Event, list_plans, sample_plans
from tests.unit.client.storage.gap_recovery import Recovery

LOOP, THREAD = "event loop", "thread"
#: Timing decides about a few lines, such as those of the periodic check of the connections.
MIN_REACHED_SHARE = 0.9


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


def find_steps(start_recovery):
    """Return the steps of a recovery that nothing interrupts, each as the thread and the point."""
    tracers = {LOOP: Breakpoint(), THREAD: Breakpoint()}
    with start_recovery() as recovery:
        recovery.run(*tracers.values())
    assert all(len(tracer.points) > 100 for tracer in tracers.values())
    return [(where, point) for where, tracer in tracers.items() for point in tracer.points]


def is_possible(plan, where, point):
    """A line fails by an asynchronous exception, which the event loop never gets."""
    return Event.FAILURE not in plan.events or (where == THREAD and point.can_raise)


def run_plan(recovery, plan, where, point):
    """Return whether the recovery has reached the point, and the plan's events have happened."""
    tracers = {LOOP: Breakpoint(), THREAD: Breakpoint()}
    tracers[where] = Breakpoint(point, partial(recovery.inject, plan.events))
    tracers[LOOP if where == THREAD else THREAD].is_done = True
    recovery.run(*tracers.values())
    return recovery.injected == list(plan.events)


def test_an_interruption_at_any_line_breaks_no_snapshot(start_recovery, tmp_path, request):
    first, second = find_steps(start_recovery), set(find_steps(start_recovery))
    steps = [step for step in first if step in second]
    plans = list_plans([f"{where}, {point.module.partition('.')[0]}" for where, point in steps])
    plans = sample_plans([plan for plan in plans if is_possible(plan, *steps[plan.step])], request.config)
    reached = 0
    for number, plan in enumerate(plans):
        try:
            with start_recovery(tmp_path / f"{number}" if Event.RESTART in plan.events else None) as recovery:
                reached += run_plan(recovery, plan, *steps[plan.step])
        except BaseException as error:
            error.add_note(f"{plan}, at {steps[plan.step][1]}")
            raise
    print(f"{len(steps)} steps; {reached} of {len(plans)} plans reached their step")
    assert reached >= MIN_REACHED_SHARE * len(plans)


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
