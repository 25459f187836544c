"""When a lane runs its work. The clock is a mock."""

import asyncio
from unittest.mock import Mock

from raftstorage.node.engine.time_budget import SLICE_SECONDS, TimeBudget


def test_nested_work_shares_the_running_slice_even_if_the_lane_has_closed():
    def work():
        budget.clock.return_value = 2 * SLICE_SECONDS
        budget.reads.defer(Mock())
        return budget.reads.is_open, budget.reads.run(budget.is_spent)

    budget = TimeBudget()
    budget.clock = Mock(return_value=0.0)
    assert asyncio.run(budget.reads.run_in_turn(work)) == (True, True)


def test_work_runs_at_once_in_an_open_lane_and_never_after_its_caller_was_cancelled():
    async def close_and_wait():
        await lane.run_in_turn(done.append, "open")
        lane.defer(Mock())
        await lane.run_in_turn(done.append, "cancelled")

    async def scenario():
        caller = asyncio.create_task(close_and_wait())
        await asyncio.sleep(0)
        caller.cancel()
        await lane.run_in_turn(done.append, "next")

    lane, done = TimeBudget().writes, []
    asyncio.run(scenario())
    assert done == ["open", "next"]


def test_applying_gets_several_slices_in_an_iteration_and_a_read_gets_one():
    def use_slice():
        budget.clock.return_value += 1.1 * SLICE_SECONDS

    async def count_slices(lane):
        count = 0
        while lane.is_open:
            lane.run(use_slice)
            count += 1
        return count

    budget = TimeBudget()
    budget.clock = Mock(return_value=0.0)
    assert [asyncio.run(count_slices(lane)) for lane in (budget.reads, budget.applying)] == [1, 4]
