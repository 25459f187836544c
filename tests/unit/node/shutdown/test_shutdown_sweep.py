"""A node's shutdown, interrupted at each of its steps.

The steps are the waits of `stop`, and the calls to the disk and the store from any thread. Whatever happens there:

- The node starts again after a kill or a power cut. It has every acknowledged commit with its blob, and no
  refused commit.
- A failed sync or flush is not retried. It is reported, unless everything was flushed before.
- Nothing else is reported as an error, and a shutdown that reports no error has finished all its writes.

The nodes have no peers, which could make up for a loss. So there is no change of leader either.
"""

import asyncio
import itertools
from collections.abc import Callable
from typing import NamedTuple

import pytest
from raftstorage.node.embedded import log_writer
from raftstorage.node.embedded import node as embedded
from raftstorage.proto import storage_pb2 as pb

from tests.support.sweeps import Run, sweep
from tests.unit.node.shutdown.machine import FLUSH, Machine
from tests.unit.node.shutdown.nodes import Embedded, Standalone
from tests.unit.node.shutdown.runner import WAIT, Shutdown, poll

pytestmark = pytest.mark.integration

SYNC = "sync "
TIMEOUT_SECONDS = 60


def begin_commit(shutdown):
    return shutdown.ledger.commit(shutdown.node)


def begin_flush(shutdown):
    return asyncio.create_task(shutdown.node.driver.flush())


class Scenario(NamedTuple):
    """A kind of node, and work that is stuck in a slow call until the shutdown waits for it."""

    node_class: type
    begin_work: Callable | None = None
    slow_call: str = ""
    constants: tuple = ()


WRITE_IN_THREAD = ((log_writer, "MAX_INLINE_SYNC_SECONDS", -1),)
COMPACT_AT_ONCE = ((embedded, "MAX_REPLAY_ENTRIES", 0), (embedded, "COMPACTION_INTERVAL_SECONDS", 0.001))
SCENARIOS = {
    "standalone, idle": Scenario(Standalone),
    "standalone, committing": Scenario(Standalone, begin_commit, SYNC),
    "standalone, flushing": Scenario(Standalone, begin_flush, FLUSH),
    "embedded, idle": Scenario(Embedded),
    "embedded, committing": Scenario(Embedded, begin_commit, SYNC, WRITE_IN_THREAD),
    "embedded, compacting": Scenario(Embedded, begin_commit, FLUSH, COMPACT_AT_ONCE),
}


async def shut_down(scenario, shutdown):
    await shutdown.start_node()
    work = []
    if scenario.begin_work is not None:
        shutdown.machine.delay_next(scenario.slow_call)
        work.append(scenario.begin_work(shutdown))
        await poll(shutdown.machine.is_delaying)
    outcome = await shutdown.stop_node()
    await asyncio.gather(*work, return_exceptions=True)
    return outcome


async def read_commits(node):
    await node.start()
    page = (await node.call(read_transactions=pb.ReadTransactions())).transactions
    for each in page.transactions:
        (record,) = each.records
        blob = (await node.call(load_blob=pb.LoadBlob(oid=record.oid, serial=each.tid))).blob_data
        assert blob.data == record.data[:1], "a blob is lost"
    await node.stop()
    return {each.tid: each.records[0].data for each in page.transactions}


def check_errors(outcome):
    assert outcome.failures or not outcome.errors
    for failure in outcome.failures:
        if failure.call.startswith((SYNC, FLUSH)):
            later = [step.kind for step in outcome.steps[failure.step + 1 :]]
            assert failure.call not in later, "a failed sync was retried"
    if not (outcome.errors or outcome.was_killed):
        assert outcome.is_flushed, "the shutdown succeeded without a flush"
        assert not outcome.has_running_call, "the shutdown did not wait for a call to the disk or the store"
        assert all(failure.was_flushed for failure in outcome.failures), "a failure was not reported"


def run(work):
    return asyncio.run(asyncio.wait_for(work, TIMEOUT_SECONDS))


def run_and_check(scenario, directory, plan):
    """Stop a new node, and start it again after each kind of crash. The outcome is whether all events occurred."""
    with Machine(directory) as machine:
        shutdown = Shutdown(scenario.node_class, machine, plan)
        outcome = run(shut_down(scenario, shutdown))
    # After an interruption, the order of the threads decides whether a later step occurs.
    assert shutdown.has_injected_all or len(plan) > 1, f"an event has not happened: {outcome.steps}"
    check_errors(outcome)
    for image in outcome.images:
        with Machine(directory, image):
            found = run(read_commits(scenario.node_class(directory, pytest.fail)))
        assert outcome.acknowledged.items() <= found.items(), "an acknowledged commit is lost"
        assert set(found.values()) <= shutdown.ledger.not_refused, "a refused commit was applied"
    return Run(outcome.steps, shutdown.has_injected_all)


@pytest.mark.parametrize("name", SCENARIOS)
def test_an_interrupted_shutdown_loses_no_commit_and_hides_no_failure(name, tmp_path, monkeypatch, pytestconfig):
    scenario = SCENARIOS[name]
    for constant in scenario.constants:
        monkeypatch.setattr(*constant)
    directories = (tmp_path / str(number) for number in itertools.count())
    result = sweep(lambda plan: run_and_check(scenario, next(directories), plan), pytestconfig.option, pairs=6)
    assert result.steps.count(WAIT) >= 3 and FLUSH in result.steps
    assert any(step.startswith(SYNC) for step in result.steps)
    assert any(has_injected_all for plan, has_injected_all in result.outcomes if len(plan) > 1)
