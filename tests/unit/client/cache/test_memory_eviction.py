"""RecordCache: which entries S3-FIFO keeps, and the boundaries of what the cache accepts and reports."""

from __future__ import annotations

import random
from collections import Counter

import pytest
from raftstorage.client.cache.memory import OVERHEAD_BYTES, RecordCache, Revision

CAPACITY = 40  # entries without data


def t(number):
    return number.to_bytes(8)


def make_cache(**options):
    cache = RecordCache(CAPACITY * OVERHEAD_BYTES, **options)
    cache.start(t(10))
    return cache


class Model:
    """S3-FIFO for entries of one size, with a further queue for prefetched entries."""

    def __init__(self):
        self.prefetched, self.small, self.main, self.ghosts, self.uses = [], [], [], set(), {}
        self.evictions = Counter()

    def store(self, oid, is_requested):
        self.uses[oid] = 0
        (self.prefetched if not is_requested else self.main if oid in self.ghosts else self.small).append(oid)
        self.ghosts -= {oid} if is_requested else set()
        while len(self.uses) > CAPACITY:
            is_prefetched, is_small = len(self.prefetched) > CAPACITY // 20, len(self.small) > CAPACITY // 10
            queue = "prefetched" if is_prefetched else "small" if is_small else "main"
            if self.uses[oldest := getattr(self, queue).pop(0)]:
                self.uses[oldest] = 0 if queue == "small" else self.uses[oldest] - 1
                (self.small if is_prefetched else self.main).append(oldest)
            else:
                del self.uses[oldest]
                self.evictions[queue] += 1
                self.ghosts |= {oldest} if queue == "small" else set()


@pytest.mark.parametrize("seed", range(2))
def test_eviction_follows_s3_fifo(seed):
    rng, cache, model, hits = random.Random(seed), make_cache(), Model(), 0
    for _ in range(3000):
        oid = t(rng.randrange(rng.choice([20, 60, 200])))
        saved, _ = set(cache), cache.take_dirty()
        assert cache.has(oid, t(11)) is (oid in model.uses)
        if (cache.load_before(oid, t(11)) if rng.random() < 0.5 else cache.load_serial(oid, t(5))) is not None:
            model.uses[oid], hits = min(3, model.uses[oid] + 1), hits + 1
            assert not cache.is_dirty()
        else:
            is_requested = rng.random() < 0.7
            assert cache.store(oid, b"", t(5), None, t(10), *([] if is_requested else [False])) is True
            model.store(oid, is_requested)
            assert cache.is_dirty() and cache.take_dirty() == (t(10), saved ^ set(cache) | {oid})
        assert set(cache) == model.uses.keys()
    assert len(model.evictions) == 3 and cache.oids_by_usage() == model.small + model.main
    assert cache.statistics()[:5] == (CAPACITY, cache.max_bytes, hits, 3000 - hits, model.evictions.total())
    cache.clear()
    empty = {name: value for name, value in vars(make_cache()).items() if not value}
    assert {name for name in empty if getattr(cache, name)} == {"_hits", "misses", "_evictions"}


def test_the_keys_of_evicted_entries_are_forgotten_oldest_first():
    cache = make_cache()
    for number in range(CAPACITY + 1002):
        cache.store(t(number), b"", t(5), None, t(10))
    assert [oid for oid, _ in cache._ghosts] == list(map(t, range(2, 1002)))


@pytest.mark.parametrize("evicted", [2, 4, 6])
def test_the_other_revisions_of_an_object_survive_the_eviction_of_one(evicted):
    cache, ends = make_cache(), {2: t(4), 4: t(6), 6: None}
    for serial in sorted(ends, key=lambda serial: serial != evicted):
        assert cache.store(t(0), b"", t(serial), ends[serial], t(10))
    assert not cache.store(t(0), b"", t(3), None, t(10)), "a revision with a cached successor is not current"
    for number in range(1, CAPACITY - 1):
        cache.store(t(number), b"", t(5), None, t(10))
    for tid in range(1, 9):
        serial = min(6, tid // 2 * 2)
        is_cached = serial not in (0, evicted)
        assert cache.current_at(t(0), t(tid)) == (Revision(b"", t(serial), None) if is_cached else None)
        assert cache.peek(t(0), t(tid + 1)) == (b"" if is_cached else None)


def test_a_record_may_take_an_eighth_of_the_cache():
    limit = (CAPACITY // 8 - 1) * OVERHEAD_BYTES
    assert [make_cache().store(t(1), bytes(n), t(5), None, t(10)) for n in (limit, limit + 1)] == [True, False]


def test_outdated_objects_are_taken_once_and_in_order():
    cache = make_cache()
    for number in range(1, 6):
        cache.store(t(number), b"", t(5), None, t(10))
    for tid, numbers in ((11, [3, 9]), (12, [1, 2, 4]), (13, [5])):
        cache.invalidate(t(tid), map(t, numbers))
    cache.store(t(2), b"", t(12), None, t(13))
    assert [cache.is_outdated(t(n), t(12)) for n in (1, 2, 3, 9)] == [False, False, True, False]
    taken = [cache.take_outdated(t(before), limit) for before, limit in ((13, 2), (13, 2), (13, 2), (14, 2))]
    assert taken == [[t(3), t(1)], [t(4)], [], [t(5)]]
    assert cache.filter_cached({t(1): None, t(9): None}.keys()) == {t(1)}


@pytest.mark.parametrize(
    ("serial", "next_serial", "as_of", "is_valid"),
    [(12, None, 15, True), (12, None, 14, False), (13, None, 21, False), (20, None, 21, False),
     (21, None, 21, True),
     (5, 12, 15, True), (5, 12, 14, False), (5, 13, 15, False), (5, 20, 15, False), (5, 21, 15, True)],
)  # fmt: skip
def test_no_serial_that_either_of_two_rollbacks_has_discarded_is_accepted(serial, next_serial, as_of, is_valid):
    cache = make_cache()
    for tid, back_to in ((20, 12), (17, 15)):
        cache.invalidate(t(tid), [t(1)])
        cache.roll_back(t(back_to))
    assert (cache.is_tracking_since(t(14)), cache.is_tracking_since(t(15))) == (False, True)
    cache.invalidate(t(22), [t(2)])
    revision = t(serial), next_serial and t(next_serial), t(as_of)
    assert cache.is_still_valid(t(1), *revision) is cache.store(t(1), b"", *revision) is is_valid
