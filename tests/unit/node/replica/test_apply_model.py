"""Prefetching and time slices change no result. The oracle applies the same random log one entry at a time."""

from __future__ import annotations

import asyncio
import itertools
import random

from raftstorage.node.replica.apply import Applier

from tests.support.engine_commands import entry
from tests.support.engines import MemoryEngine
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
