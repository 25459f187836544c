"""Prefetching and time slices change no result. The oracle applies the same random log one entry at a time."""

from __future__ import annotations

import asyncio
import itertools
import random

import pytest
from raftstorage.node.replica.apply import Applier

from tests.support.engine_commands import change, entry, feed, p64
from tests.support.engines import MemoryEngine
from tests.unit.node.engine.blob_commands import commit
from tests.unit.node.engine.catalog_commands import create, enable_databases, to
from tests.unit.node.engine.random_commands import generate_commands


def test_time_never_decides_what_an_entry_does(request) -> None:
    rng, oracle, engine = random.Random(request.config.getoption("--seed")), MemoryEngine(), MemoryEngine()
    expected = []
    for index, command in enumerate(generate_commands(rng, oracle), 1):
        expected += oracle.databases.apply([entry(index, command.SerializeToString())])
    times = itertools.accumulate(rng.expovariate(700) for _ in itertools.count())
    engine.state.time_budget.clock = times.__next__

    async def apply_in_slices() -> None:
        applier = Applier(engine.databases)
        entries = [each for each, _ in expected]
        while entries or not applier.ready:
            for applied in applier.apply_slice(entries):
                assert applied == expected[applied[0].index - 1]
            entries = []
            engine.packs.pack_step(20)
            await asyncio.sleep(0)

    asyncio.run(apply_in_slices())
    assert engine.digest() == oracle.digest()
    assert engine.state.object_count == oracle.state.object_count
    for outcome in ("tid", "conflicts", "rejection"):
        assert sum(bool(getattr(result, outcome)) for _, result in expected) > 10


@pytest.mark.parametrize("is_prefetched", [False, True])
@pytest.mark.parametrize("base", [10, 20])
def test_a_fragment_does_not_use_the_serials_of_an_abandoned_sequence(base, is_prefetched) -> None:
    """The abandoned sequence has an old tid, so its lookups find an outdated revision."""

    def prefetch_and_apply(engine, command):
        Applier(engine.databases).apply_slice([entry(engine.applied_index + 1, command)])

    engine = MemoryEngine()
    feed(engine, *commit(10, change(1)), *commit(20, change(1, base=10)))
    prefetch_and_apply(engine, commit(15, change(1, base=10), change())[0])
    fragment, last = commit(30, change(1, base=base), change())
    (prefetch_and_apply if is_prefetched else feed)(engine, fragment)
    (result,) = feed(engine, last)
    assert (result.tid, len(result.conflicts)) == ((p64(30), 0) if base == 20 else (None, 1))


def test_a_catalog_entry_has_a_slice_of_its_own() -> None:
    """The listeners of a new database must be registered before its first entry."""
    applier = Applier(enable_databases(MemoryEngine().databases))
    commands = [b"", create("new"), *to(1, commit(10, change(1))), b""]
    entries = [entry(index, command) for index, command in enumerate(commands, 2)]
    assert [len(applier.apply_slice(each)) for each in (entries, [], [])] == [1, 1, 2]


def test_neither_an_idle_nor_a_paused_applier_asks_for_another_slice() -> None:
    applier = Applier(MemoryEngine().databases)
    assert not applier.is_waiting_for_time
    with applier.paused():
        assert not applier.apply_slice([entry(1, b"")]) and not applier.is_waiting_for_time
    assert applier.is_waiting_for_time
