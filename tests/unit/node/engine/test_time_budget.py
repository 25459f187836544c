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
