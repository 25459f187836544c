"""RecordCache: lookups are correct for any order of responses and invalidations, and eviction keeps hot
records.
"""

from __future__ import annotations

import random
from typing import Any

import pytest
from hypothesis import Phase, given, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule
from raftstorage.client.cache.memory import (
    MAX_REVISIONS_PER_OBJECT,
    OVERHEAD_BYTES,
    RecordCache,
    Revision,
    _iter_revisions,
)


def t(number: int) -> bytes:
    return number.to_bytes(8)


A, B = t(1), t(2)


def entries(cache: RecordCache) -> list[Any]:
    return [entry for held in cache._entries.values() for entry in _iter_revisions(held)]


def test_unchanged_since_returns_the_latest_change_or_the_start_of_tracking() -> None:
    cache = RecordCache(max_tracked_changes=2)
    cache.start(t(10))
    cache.invalidate(t(11), [A])
    cache.invalidate(t(12), [t(3)])
    assert [cache.unchanged_since(oid, t(12)) for oid in (A, B)] == [t(11), t(10)]
    assert cache.unchanged_since(t(3), t(11)) == t(11), "changes before the latest are not tracked"
    assert cache.unchanged_since(B, t(13)) == t(13), "changes after the last invalidation are unknown"
    cache.invalidate(t(13), [t(4)])
    assert cache.unchanged_since(A, t(13)) == cache.unchanged_since(B, t(13)) == t(11)
    cache.handle_missed_invalidations()
    assert cache.unchanged_since(B, t(13)) == t(13)
    cache.invalidate(t(20), [A])
    assert cache.unchanged_since(B, t(20)) == t(20)


def test_an_invalidation_ends_the_current_revision() -> None:
    cache = RecordCache()
    cache.start(t(10))
    cache.store(A, b"old", t(5), None, t(10))
    assert cache.load_before(A, t(11)) == Revision(b"old", t(5), None)
    cache.invalidate(t(12), [A])
    assert cache.load_before(A, t(12)) == Revision(b"old", t(5), t(12))
    assert cache.load_before(A, t(13)) is None
    assert cache.load_before(A, t(5)) is None, "before its first revision, nothing is known"
    cache.store(A, b"new", t(12), None, t(12))
    assert cache.load_before(A, t(13)) == Revision(b"new", t(12), None)
    assert cache.load_serial(A, t(5)) == b"old"


def test_a_response_overtaken_by_an_invalidation_is_not_current() -> None:
    cache = RecordCache()
    cache.start(t(10))
    cache.invalidate(t(11), [A])  # arrives while the response, as of tid 10, is in flight
    cache.store(A, b"old", t(5), None, t(10))
    assert cache.load_before(A, t(12)) is None


def test_a_response_from_a_lagging_replica_is_not_current() -> None:
    """The invalidation arrived before the request, when the cache had no entry to invalidate."""
    cache = RecordCache()
    cache.start(t(10))
    cache.invalidate(t(20), [A])
    cache.store(A, b"old", t(5), None, t(15))
    assert cache.load_before(A, t(21)) is None
    cache.store(B, b"else", t(5), None, t(15))
    assert cache.load_before(B, t(21)) == Revision(b"else", t(5), None)


def test_a_late_response_does_not_make_a_replaced_revision_current_again() -> None:
    """One replica is ahead of the invalidations, and the other replica is not."""
    cache = RecordCache()
    cache.start(t(10))
    cache.store(A, b"old", t(5), t(11), t(10))
    for next_serial in (t(11), None):
        assert not cache.store(A, b"old", t(5), next_serial, t(10))
    assert cache.load_before(A, t(11)) == Revision(b"old", t(5), t(11))


def test_a_response_older_than_the_tracked_changes_is_not_current() -> None:
    cache = RecordCache(max_tracked_changes=2)
    cache.start(t(10))
    cache.invalidate(t(11), [A])
    cache.invalidate(t(12), [t(7), t(8), t(9)])
    cache.store(A, b"old", t(5), None, t(10))
    cache.store(B, b"else", t(5), None, t(10))
    assert cache.load_before(A, t(13)) is None
    assert cache.load_before(B, t(13)) is None, "the object may have changed at tid 11, which is no longer tracked"
    cache.store(B, b"else", t(5), None, t(12))
    assert cache.load_before(B, t(13)) == Revision(b"else", t(5), None)


def test_a_response_requested_before_missed_invalidations_is_not_current() -> None:
    cache = RecordCache()
    cache.start(t(10))
    cache.handle_missed_invalidations()
    cache.store(A, b"old", t(5), None, t(10))
    assert not cache.has(A, t(11))
    cache.invalidate(t(20), [B])
    cache.store(A, b"old", t(5), None, t(19))
    assert not cache.has(A, t(21))
    cache.store(A, b"old", t(5), None, t(20))
    assert cache.load_before(A, t(21)) == Revision(b"old", t(5), None)


def test_several_revisions_of_an_object_are_cached() -> None:
    cache = RecordCache()
    cache.start(t(30))
    cache.store(A, b"three", t(30), None, t(30))
    cache.store(A, b"one", t(10), t(20), t(15))
    assert [cache.load_before(A, t(n)) for n in (11, 20, 21, 30, 31)] == [
        Revision(b"one", t(10), t(20)),
        Revision(b"one", t(10), t(20)),
        None,
        None,
        Revision(b"three", t(30), None),
    ]


@pytest.mark.parametrize("seed", range(5))
def test_only_the_latest_revisions_are_kept_in_whatever_order_they_arrive(seed: int) -> None:
    cache, serials = RecordCache(), list(range(1, 2 * MAX_REVISIONS_PER_OBJECT))
    cache.start(t(100))
    for serial in random.Random(seed).sample(serials, len(serials)):
        cache.store(A, t(serial), t(serial), t(serial + 1), t(100))
    found = [revision.data for serial in serials if (revision := cache.load_before(A, t(serial + 1)))]
    assert found == list(map(t, serials[-MAX_REVISIONS_PER_OBJECT:]))


def test_the_size_stays_within_the_limit() -> None:
    cache = RecordCache(100 * (OVERHEAD_BYTES + 100))
    cache.start(t(1))
    for number in range(1000):
        cache.store(t(number), bytes(100), t(1), None, t(1))
        assert cache.statistics().bytes <= cache.max_bytes
    assert cache.statistics().entries == 100
    assert cache.statistics().evictions == 900
    cache.store(t(5000), bytes(cache.max_bytes), t(1), None, t(1))
    assert not cache.has(t(5000), t(2)), "this record would evict all others"
    cache.clear()
    assert cache.statistics()[:2] == (0, 0)


def test_a_frequently_changed_object_keeps_only_its_latest_revisions() -> None:
    """Without a limit, each commit would search and copy an ever longer list of revisions."""
    cache = RecordCache(max_bytes=1 << 20)
    cache.start(t(1))
    cache.store(t(7), b"of another", t(1), None, t(1))
    last = 20_000
    for serial in range(2, last + 1):
        cache.invalidate(t(serial), [t(1)])
        cache.store(t(1), b"data %d" % serial, t(serial), None, t(serial))
        assert cache.statistics().bytes <= cache.max_bytes
    held = _iter_revisions(cache._entries[t(1)])
    assert [entry.serial for entry in held] == [t(last - back) for back in range(MAX_REVISIONS_PER_OBJECT)]
    for back in range(MAX_REVISIONS_PER_OBJECT):
        found = cache.load_before(t(1), t(last + 1 - back))
        assert found is not None and found.data == b"data %d" % (last - back)
    assert cache.load_before(t(1), t(last + 1 - MAX_REVISIONS_PER_OBJECT)) is None
    assert len(entries(cache)) == MAX_REVISIONS_PER_OBJECT + cache.has(t(7), t(last + 1))
    # A revision older than all cached revisions is not stored.
    cache.store(t(1), b"old", t(3), t(4), t(last))
    assert cache.load_before(t(1), t(4)) is None
    for oid in range(100, 5000):  # unlinked entries are evicted like any others
        cache.store(t(oid), b"x" * 300, t(oid), t(oid + 1), t(last))
    assert cache.statistics().entries == len(entries(cache))


def test_frequently_used_records_survive_a_scan() -> None:
    cache = RecordCache(100 * (OVERHEAD_BYTES + 100))
    cache.start(t(1))
    hot = [t(number) for number in range(20)]
    for oid in hot:
        cache.store(oid, bytes(100), t(1), None, t(1))
        cache.load_before(oid, t(2))
    for number in range(100, 2000):
        cache.store(t(number), bytes(100), t(1), None, t(1))
    assert sum(cache.has(oid, t(2)) for oid in hot) == 20


def test_current_revisions_can_be_restored_into_another_cache() -> None:
    cache, other = RecordCache(), RecordCache()
    cache.start(t(10))
    cache.store(A, b"old", t(5), t(8), t(6))
    cache.store(A, b"new", t(8), None, t(10))
    other.restore(t(10), [(A, Revision(b"new", t(8), None))])
    assert cache.current_at(A, t(10)) == other.current_at(A, t(10)) == Revision(b"new", t(8), None)
    assert cache.current_at(A, t(7)) == Revision(b"old", t(5), None)
    assert other.invalidated_through == t(10)
    other.invalidate(t(11), [A])
    assert other.load_before(A, t(12)) is None


def test_the_dirty_set_is_bounded_by_the_cache_size() -> None:
    cache = RecordCache(100 * (OVERHEAD_BYTES + 100), max_tracked_changes=50)
    cache.start(t(1))
    assert cache.take_dirty() == (t(1), None)
    for number in range(140):
        cache.store(t(number), bytes(100), t(1), None, t(1))
    assert cache.take_dirty() == (t(1), {t(number) for number in range(140)})
    cache.store(t(140), bytes(100), t(1), None, t(1))
    assert cache.take_dirty() == (t(1), {t(40), t(140)}), (
        "evicted oids are dirty too, as later changes are not marked"
    )
    for number in range(200, 400):
        cache.store(t(number), bytes(100), t(1), None, t(1))
    assert cache.take_dirty() == (t(1), None)
    assert cache.take_dirty() == (t(1), set())


class Interleavings(RuleBasedStateMachine):
    """Models three objects, a client that receives invalidations one by one, and replicas that respond late.

    Every lookup at a snapshot that the client may read must agree with the true history. So must a save, which
    runs one object at a time concurrently with everything else, as of the tid at which it began.
    """

    def __init__(self) -> None:
        super().__init__()
        self.cache = RecordCache(9 * (OVERHEAD_BYTES + 8), max_tracked_changes=2)
        self.tid = 1
        self.invalidated = 1
        self.cache.start(t(1))
        self.history: dict[bytes, list[int]] = {oid: [1] for oid in (A, B, t(3))}
        self.changes: list[tuple[int, list[bytes]]] = []
        self.responses: list[tuple[Any, ...]] = []
        self.saved: dict[bytes, Revision | None] = {}
        self.saved_known = t(1)
        self.to_save: list[bytes] = []

    def _truth(self, oid: bytes, before: int, applied: int) -> tuple[int, int | None]:
        tids = [each for each in self.history[oid] if each <= applied]
        serial = max(each for each in tids if each < before)
        later = [each for each in tids if each >= before]
        return serial, min(later) if later else None

    @rule(oids=st.sets(st.sampled_from([A, B, t(3)]), min_size=1))
    def commit(self, oids: set[bytes]) -> None:
        self.tid += 1
        for oid in oids:
            self.history[oid].append(self.tid)
        self.changes.append((self.tid, sorted(oids)))

    @precondition(lambda self: self.changes)
    @rule()
    def deliver_invalidation(self) -> None:
        tid, oids = self.changes.pop(0)
        self.cache.invalidate(t(tid), oids)
        self.invalidated = tid

    @rule(oid=st.sampled_from([A, B, t(3)]), back=st.integers(0, 3), ahead=st.integers(0, 3))
    def request(self, oid: bytes, back: int, ahead: int) -> None:
        """Queue the response of a replica that has applied at least the requested tid."""
        as_of = max(1, self.invalidated - back)
        applied = min(self.tid, as_of + ahead)
        serial, later = self._truth(oid, as_of + 1, applied)
        self.responses.append((oid, serial, later, as_of))

    @precondition(lambda self: self.responses)
    @rule(data=st.data())
    def deliver_response(self, data: st.DataObject) -> None:
        oid, serial, later, as_of = self.responses.pop(data.draw(st.integers(0, len(self.responses) - 1)))
        self.cache.store(oid, t(serial), t(serial), None if later is None else t(later), t(as_of))

    @precondition(lambda self: not self.to_save)
    @rule()
    def begin_to_save(self) -> None:
        self.saved_known, unsaved = self.cache.take_dirty()
        if unsaved is None:
            self.saved = {}
        self.to_save = sorted(self.cache if unsaved is None else unsaved)

    @precondition(lambda self: self.to_save)
    @rule()
    def save_one(self) -> None:
        oid = self.to_save.pop()
        self.saved[oid] = self.cache.current_at(oid, self.saved_known)

    @invariant()
    def saved_records_match_history(self) -> None:
        known = int.from_bytes(self.saved_known)
        for oid, revision in self.saved.items():
            if revision is not None and not self.to_save:
                serial, _ = self._truth(oid, known + 1, known)
                assert revision == Revision(t(serial), t(serial), None)

    @invariant()
    def lookups_match_history(self) -> None:
        for oid in self.history:
            for before in range(2, self.invalidated + 2):
                found = self.cache.load_before(oid, t(before))
                if found is not None:
                    serial, later = self._truth(oid, before, self.tid)
                    assert (found.serial, found.data) == (t(serial), t(serial))
                    assert found.next_serial in (None, None if later is None else t(later))
                    if found.next_serial is None:
                        assert later is None or later > self.invalidated


TestInterleavings = Interleavings.TestCase
TestInterleavings.settings = settings(max_examples=80, stateful_step_count=40, deadline=None)


@given(st.lists(st.tuples(st.integers(0, 30), st.integers(0, 3000), st.booleans()), max_size=200))
@settings(deadline=None)
def test_statistics_match_the_entries(stores: list[tuple[int, int, bool]]) -> None:
    cache = RecordCache(20_000)
    cache.start(t(50))
    for number, size, use in stores:
        cache.store(t(number), bytes(size), t(1 + size % 7), t(9), t(50))
        if use:
            cache.load_before(t(number), t(9))
        held = entries(cache)
        stats = cache.statistics()
        assert stats.entries == len(held)
        assert stats.bytes == sum(len(each.data) + OVERHEAD_BYTES for each in held)
        assert stats.bytes <= 20_000


@pytest.mark.parametrize("remembers", [True, False])
def test_the_model_detects_a_faulty_cache(monkeypatch: pytest.MonkeyPatch, remembers: bool) -> None:
    """Check that the state machine above is able to fail."""

    def forgetful(
        self: RecordCache, oid: bytes, data: bytes, serial: bytes, later: bytes | None, as_of: bytes
    ) -> None:
        real(self, oid, data, serial, later, max(as_of, self.invalidated_through) if remembers else as_of)
        if not remembers:
            self._recent_changes.clear()
            self._tracked_after = t(0)

    real = RecordCache.store
    monkeypatch.setattr(RecordCache, "store", forgetful)
    case = Interleavings.TestCase("runTest")
    case.settings = settings(
        max_examples=500, stateful_step_count=40, deadline=None, database=None, phases=[Phase.generate]
    )
    with pytest.raises(AssertionError):
        case.runTest()


def test_prefetched_records_do_not_evict_used_records() -> None:
    size = 100 + OVERHEAD_BYTES
    cache = RecordCache(100 * size)
    cache.start(t(1))
    used = [t(number) for number in range(100, 180)]
    for _ in range(2):
        for oid in used:
            if cache.load_before(oid, t(2)) is None:
                cache.store(oid, b"x" * 100, t(1), None, t(1))
    once = [t(number) for number in range(200, 210)]
    for oid in once:
        cache.store(oid, b"x" * 100, t(1), None, t(1))
    for number in range(1000, 3000):
        cache.store(t(number), b"x" * 100, t(1), None, t(1), requested=False)
    assert all(cache.peek(oid, t(2)) for oid in (*used, *once))
    assert cache.peek(t(2999), t(2)), "the most recently prefetched records are cached"
    cache.load_before(t(2999), t(2))
    for number in range(3000, 3100):
        cache.store(t(number), b"x" * 100, t(1), None, t(1), requested=False)
    assert cache.peek(t(2999), t(2)), "a prefetched record that was used is kept"
