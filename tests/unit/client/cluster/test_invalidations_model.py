"""Runs the real InvalidationQueue and ZODB's real MVCCAdapter under seeded schedules, against a mock leader.

Four threads commit beside a reader and another client. Threads switch at any statement, a commit can be
interrupted at any statement, packs hide commits from the stream, and the cluster can be rolled back. The oracle is
the mock leader's list of commits in each timeline.
"""

from __future__ import annotations

import logging
import random
from collections import Counter
from contextlib import closing
from functools import partial
from types import SimpleNamespace

import pytest
import ZODB.mvccadapter
from raftstorage.client.cluster.snapshots import invalidations
from raftstorage.client.errors import ClusterRolledBack, DeliveryFailed
from ZODB.utils import p64, u64

from tests.unit.client.cluster.scheduler import Interrupt, Scheduler, instrument

OIDS = [p64(number) for number in range(3)]
WRITERS, COMMITS = 4, 3
MUTANTS = {
    "no hold by oids": ("commit.after < tid", "False"),
    "no hold by tid": ("if self.last < own_tid <= tid:", "if False:"),
    "holds a begun delivery": ("if tid <= self._begun:", "if False:"),
    "received is enough": ("commit.previous <= self.last", "commit.previous <= self.latest"),
    "response with a gap": ("commit.included[0][0] <= self.last", "True"),
    "no wake-up after a delivery": ("if self._waiters and self.last != before:", "if False:"),
    "wakes only the first thread": ("if not is_released:", "if True:"),
    "announces a discarded commit": ("and commit.tid > self._common", "and False"),
    "a rollback keeps the begun tid": ("self._begun = tid\n            self.on_rollback", "self.on_rollback"),
}


class Run:
    """One schedule. `timelines` has the leader's commits before the rollback and, once it happened, after it."""

    def __init__(self, seed, queue_module, adapter_module, counts):
        self.rng = rng = random.Random(seed)
        self.scheduler = Scheduler(rng)
        self.counts = counts
        self.has_interrupts = rng.random() < 0.5
        self.has_packs = rng.random() < 0.3
        self.has_rollback = rng.random() < 0.4
        self.timelines = [[(p64(1), tuple(OIDS))]]
        self.common = p64(1)  # the latest commit that survives the rollback
        self.hidden = set()  # the tids that a pack has removed from the stream
        self.announced = p64(1)
        self.acknowledged = [p64(1), p64(1)]  # the latest tid whose `finish` has returned, by timeline
        self.running_writers = WRITERS + 1 + self.has_rollback
        self.queue = queue = queue_module.InvalidationQueue()
        queue.accepted = queue.last = p64(1)
        storage = SimpleNamespace(
            lastTransaction=lambda: queue.last_transaction() if queue.has_pending else queue.last
        )
        self.adapter = adapter_module.MVCCAdapter(storage)
        self.adapter._instances = type("Instances", (list,), {"add": list.append})()  # a set has a random order
        queue.sink = self.adapter.invalidate
        queue.on_missed = self.adapter.invalidateCache
        queue.on_change = self.check_announcement
        queue.on_rollback = self.on_rollback

    def check(self):
        with closing(self.scheduler) as scheduler:
            connections = [scheduler.start(partial(self.run_connection, COMMITS)) for _ in range(WRITERS)]
            connections.append(scheduler.start(partial(self.run_connection, 0)))
            for function in (self.run_other_client, self.run_stream, self.queue._run):
                scheduler.start(function)
            if self.has_rollback:
                scheduler.start(self.roll_back)
            scheduler.run()
            assert all(each.dead for each in connections), "deadlock"
            assert not self.queue.held

    # ---- the oracle ----------------------------------------------------------------------------------------

    def check_announcement(self, tid, oids):
        log = self.timelines[self.queue.rollback_count]
        assert tid in dict(log), "a transaction of another timeline was announced"
        assert not oids or sorted(oids) == sorted(dict(log)[tid]), "a transaction was announced with wrong oids"
        assert tid >= self.announced, "a transaction was announced out of order"
        skipped = {each for each, _ in log if self.announced < each < tid}
        assert skipped <= self.hidden, "a transaction was skipped"
        self.announced = tid

    def find_serial(self, timeline, oid, before=b"\xff"):
        return max(tid for tid, oids in self.timelines[timeline] if tid < before and oid in oids)

    def begin(self, instance, cache):
        """Take a snapshot and check it. Return its timeline, or None if a rollback was being delivered."""
        queue = self.queue
        timeline = queue.rollback_count
        floor = self.acknowledged[timeline]
        earlier = vars(instance).setdefault("snapshots", {}).get(timeline, b"")
        changed = instance.poll_invalidations()
        for oid in OIDS if changed is None else changed:
            cache.pop(oid, None)
        last = queue.last_transaction()
        if timeline != queue.accepted_rollback_count:
            return None
        assert instance._start > floor, "a snapshot lacks an acknowledged commit"
        assert instance._start >= earlier, "a snapshot went back"
        assert u64(last) + 1 >= u64(instance._start), "a snapshot is ahead of the storage"
        instance.snapshots[timeline] = instance._start
        for oid in OIDS:
            serial = self.find_serial(timeline, oid, instance._start)
            assert cache.setdefault(oid, serial) == serial, "a connection has a stale object"
        return timeline

    # ---- the client ----------------------------------------------------------------------------------------

    def on_rollback(self, tid):
        """Do what the storage's `Notifier` does."""
        self.adapter.invalidateCache()
        self.adapter.invalidate(tid, ())
        self.announced = tid

    def run_connection(self, commits):
        instance, cache = self.adapter.new_instance(), {}
        for number in range(COMMITS + 1):
            self.scheduler.pause()
            self.wait_for_barrier()
            timeline = self.begin(instance, cache)
            if number < commits and timeline is not None:
                self.commit(instance, cache, timeline)
        self.running_writers -= bool(commits)
        self.scheduler.wait(self.is_quiet)
        assert self.begin(instance, cache) is not None

    def wait_for_barrier(self):
        """Wait for the leader's latest tid. A rollback could discard it, and these waits have no timeout."""
        if not self.has_rollback and self.rng.random() < 0.5:
            self.queue.wait_for(self.timelines[0][-1][0], 1e9)

    def is_quiet(self):
        rollbacks = {self.queue.rollback_count, self.queue.accepted_rollback_count}
        is_delivered = self.queue.last == self.timelines[-1][-1][0]
        return is_delivered and not self.running_writers and rollbacks == {int(self.has_rollback)}

    def commit(self, instance, cache, timeline):
        oids = self.rng.sample(OIDS, self.rng.choice([0, 1, 1, 1, 2]))
        key = self.rng.randbytes(16)
        callbacks = []

        def callback(tid):
            callbacks.append(tid)
            has_survived = self.queue.rollback_count == timeline or tid <= self.common
            assert has_survived, "a discarded commit was announced in the new timeline"
            may_be_late = self.has_packs or self.queue.rollback_count != timeline
            assert tid > self.queue.last or may_be_late, "a callback came after its commit was announced"
            self.adapter._invalidate_finish(tid, oids, instance)
            instance._ltid = tid

        if self.has_interrupts and self.rng.random() < 0.4:
            self.scheduler.interrupt_after(self.rng.randrange(1, 120))
        try:
            self.queue.hold(key, dict.fromkeys(oids))
            self.counts["concurrent commits"] += len(self.queue.held) > 1
            if tid := self.send(key, oids, cache, timeline):
                self.queue.finish(key, tid, callback, 1e9)
                assert callbacks == [tid]
                self.acknowledged[timeline] = max(self.acknowledged[timeline], tid)
                self.counts["commits"] += 1
            else:
                self.queue.release(key)
            self.scheduler.interrupt_after(None)
        except (Interrupt, ClusterRolledBack) as error:
            self.scheduler.interrupt_after(None)
            self.counts[type(error).__name__] += 1
            self.queue.release(key)
            tid = b""
        for oid in oids:
            del cache[oid]
        if tid:
            cache.update(dict.fromkeys(oids, tid))

    # ---- the mock cluster ----------------------------------------------------------------------------------

    def append(self, oids):
        log = self.timelines[-1]
        log.append((p64(u64(log[-1][0]) + self.rng.choice([1, 1, 5])), tuple(oids)))
        return log[-1][0]

    def send(self, key, oids, cache, timeline):
        """Commit, and return the tid. Returns b"" after a conflict, or if the outcome stays unknown."""
        queue, scheduler, known = self.queue, self.scheduler, self.queue.latest
        scheduler.pause()
        log = self.timelines[timeline]
        if log is not self.timelines[-1] or any(self.find_serial(timeline, oid) != cache[oid] for oid in oids):
            scheduler.pause()
            return b""
        previous = log[-1][0]
        tid = self.append(oids)
        included = [each for each in log if each[0] >= known]
        scheduler.pause()
        response = self.rng.choice(["after its invalidation", "with the previous tid", "with invalidations"])
        if response == "after its invalidation":
            scheduler.wait(lambda: queue.accepted >= tid or queue.accepted_rollback_count != timeline)
        if queue.accepted_rollback_count != timeline:  # a rollback ends all calls
            return b""
        scheduler.pause()
        if response == "after its invalidation":
            previous = b""
        queue.record_own_commit(key, tid, previous, timeline, included if response == "with invalidations" else ())
        scheduler.pause()
        return tid

    def run_other_client(self):
        for _ in range(3):
            self.scheduler.pause()
            self.append(self.rng.sample(OIDS, self.rng.choice([0, 1, 1, 2])))
        self.running_writers -= 1

    def roll_back(self):
        for _ in range(self.rng.randrange(30)):
            self.scheduler.pause()
        log = self.timelines[0]
        kept = log[: self.rng.randint(1, len(log))]
        self.common = kept[-1][0]
        self.timelines.append(kept)
        self.running_writers -= 1

    def run_stream(self):
        timeline, position = 0, 1
        while True:
            log = self.timelines[timeline]
            self.scheduler.wait(lambda: len(log) > position or log is not self.timelines[-1])  # noqa: B023
            self.scheduler.pause()
            if log is not self.timelines[-1] and (len(log) == position or self.rng.random() < 0.5):
                timeline, position = 1, len(self.timelines[1])
                self.queue.record_rollback(self.timelines[1][-1][0], self.common)
                continue
            if self.has_packs and len(log) > position + 1 and self.rng.random() < 0.3:
                self.hidden.add(log[position][0])
                self.queue.record_gap(log[position + 1][0])
            else:
                self.queue.accept(*log[position])
            position += 1


def explore(seeds, edit=None):
    """Run the schedules, and count their events. `edit` is applied to the queue's source."""
    queue_module = instrument(invalidations, edit=edit)
    # ZODB's adapter does not survive an interrupt in these methods.
    adapter_module = instrument(ZODB.mvccadapter, uninterrupted=("_invalidate", "poll_invalidations"))
    queue_module.log = logging.Logger("unused", logging.CRITICAL)
    counts = Counter()
    for seed in seeds:
        try:
            Run(seed, queue_module, adapter_module, counts).check()
        except Exception as error:
            error.add_note(f"seed {seed}")
            raise
    return counts


def test_every_snapshot_is_whole_and_every_tid_is_announced_in_order(pytestconfig):
    first = pytestconfig.option.seed * 100_000
    counts = explore(range(first, first + (10_000 if pytestconfig.option.thorough else 150)))
    assert min(counts[each] for each in ("commits", "concurrent commits", "Interrupt", "ClusterRolledBack")) > 0


@pytest.mark.thorough
@pytest.mark.parametrize("name", MUTANTS)
def test_the_schedules_catch_a_mutant(name):
    with pytest.raises((AssertionError, DeliveryFailed)) as caught:  # the queue wraps a listener's failure
        explore(range(5000), MUTANTS[name])
    assert caught.value.__notes__, "the mutant no longer applies"
