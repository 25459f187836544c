"""`OidMap` behaves like a dict, in a fraction of its memory."""

import random
import tracemalloc

import pytest
from raftstorage.ops.oid_map import OidMap

from tests.support.memory import measure_in_new_process


def test_it_matches_a_dict(seed):
    generator, found, expected = random.Random(seed), OidMap(), {}
    for _ in range(5000):
        oid = generator.choice((0, 4090, 1 << 40, (1 << 64) - 12)) + generator.randrange(12)
        assert (found.get(oid), oid in found, bool(found)) == (expected.get(oid), oid in expected, bool(expected))
        if generator.random() < 0.7:
            assert found.pop(oid) == expected.pop(oid, None)
        else:
            found[oid] = expected[oid] = generator.choice((0, generator.getrandbits(64)))
        assert list(found.entries()) == sorted(expected.items())


def measure_map(count, step):
    found = OidMap()
    tracemalloc.start()
    try:
        for number in range(count):
            found[number * step] = number
        return tracemalloc.get_traced_memory()[0]
    finally:
        tracemalloc.stop()


@pytest.mark.integration
def test_an_entry_takes_less_than_20_bytes():
    count = 20_000
    dense, sparse = measure_in_new_process(measure_map, (count, 1), (count, 50))
    assert dense < 20 * count and sparse < 20 * count
