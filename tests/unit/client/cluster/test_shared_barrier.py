"""Threads share read barriers, but each uses only a barrier that was sent after it had asked.

The cluster is a mock whose latest tid rises with every call, so a barrier that was sent earlier has a lower tid.
"""

from __future__ import annotations

import random
import subprocess
import sys
from collections import Counter
from contextlib import closing
from itertools import count
from types import SimpleNamespace

import pytest
from raftstorage.client.cluster.snapshots import shared_barrier
from ZODB.utils import p64

from tests.unit.client.cluster.scheduler import Interrupt, Scheduler, instrument

THREADS, CALLS = 5, 4
MUTANTS = {
    "shares the barrier in flight": ("latest.successor = latest.successor or _Barrier()", "latest"),
    "reuses a finished barrier": ("latest):\n            return", "latest):\n            return latest.tid or"),
    "a shared barrier stays open": ("self._latest = barrier", "self._latest = after or barrier"),
    "waits for a barrier that has ended": ("if self.tid is None:", "if True:"),
    "wakes no further thread": ("self._wake(1)", "pass"),
    "wakes a thread that has left": ("self._waiters.remove(waiter)", "pass"),
}


class Run:
    """One schedule. A wait ends by its timeout at random, or else once no thread can proceed."""

    def __init__(self, seed, module, counts):
        self.rng = random.Random(seed)
        self.scheduler = Scheduler(self.rng)
        self.counts = counts
        self.has_interrupts = self.rng.random() < 0.5
        self.now = self.last_tid = self.timeouts = 0
        module.time = SimpleNamespace(monotonic=lambda: self.now)
        module.MAX_WOKEN_THREADS = self.rng.choice([1, 2])
        module.Wakeup = self.create_wakeup
        self.barrier = module.SharedBarrier(self.query, lambda: self.last_tid // 15)

    def create_wakeup(self):
        signals, timeouts = [], self.timeouts
        return SimpleNamespace(
            set=lambda: signals.append(True),
            wait=lambda timeout: self.scheduler.wait(lambda: signals or self.timeouts > timeouts),
        )

    def query(self):
        tid = p64(self.last_tid)
        self.counts["queries"] += 1
        self.now += 1
        self.scheduler.pause()
        return tid if self.rng.random() < 0.9 else b""

    def run_thread(self):
        for _ in range(CALLS):
            self.scheduler.pause()
            self.now += 1
            self.last_tid += 1
            acknowledged = p64(self.last_tid)
            if self.has_interrupts and self.rng.random() < 0.3:
                self.scheduler.interrupt_after(self.rng.randrange(1, 25))
            self.counts["calls"] += 1
            try:
                tid = self.barrier.fetch()
            except Interrupt:
                self.counts["interrupts"] += 1
            else:
                assert not tid or tid >= acknowledged, "a barrier lacks an acknowledged commit"
            self.scheduler.interrupt_after(None)

    def expire_waits(self):
        for _ in range(self.rng.choice([0, 0, 3])):
            self.scheduler.pause()
            self.timeouts += 1

    def check(self):
        with closing(self.scheduler) as scheduler:
            threads = [scheduler.start(self.run_thread) for _ in range(THREADS)]
            scheduler.start(self.expire_waits)
            scheduler.run()
            while not all(each.dead for each in threads):
                assert self.has_interrupts, "a wake-up was lost"
                assert self.timeouts < 2 * THREADS * CALLS, "a thread waits without a bound"
                self.timeouts += 1
                scheduler.run()


def explore(seeds, edit=None):
    module, counts = instrument(shared_barrier, edit=edit), Counter()
    for seed in seeds:
        try:
            Run(seed, module, counts).check()
        except Exception as error:
            error.add_note(f"seed {seed}")
            raise
    return counts


def test_no_schedule_gives_a_thread_an_earlier_barrier(pytestconfig):
    first = pytestconfig.option.seed * 100_000
    counts = explore(range(first, first + (20_000 if pytestconfig.option.thorough else 300)))
    assert counts["interrupts"]
    assert counts["queries"] < counts["calls"] - counts["interrupts"]


@pytest.mark.parametrize("name", MUTANTS)
def test_the_schedules_catch_a_mutant(name):
    with pytest.raises(AssertionError) as caught:
        explore(range(5000), MUTANTS[name])
    assert caught.value.__notes__, "the mutant no longer applies"


@pytest.mark.parametrize(
    ("elapsed", "path", "waits"), [(0.5, "near", False), (20, "near", True), (20, "far", False)]
)
def test_a_thread_waits_only_behind_a_barrier_that_is_overdue_on_its_path(monkeypatch, elapsed, path, waits):
    """Round trips have taken 1 s. The second call interrupts the first one, as a signal handler would."""
    state = SimpleNamespace(now=0.0, path="near", interruption=None, waits=0)

    def wait(self, timeout):
        state.waits += 1

    def query():
        interruption, state.interruption = state.interruption, None
        if interruption is None:
            state.now += 1
        else:
            state.now += interruption
            barrier.fetch()
        return p64(1)

    monkeypatch.setattr(shared_barrier, "time", SimpleNamespace(monotonic=lambda: state.now))
    monkeypatch.setattr(shared_barrier.Wakeup, "wait", wait)
    barrier = shared_barrier.SharedBarrier(query, lambda: state.path)
    for interruption in (None, 20, None):
        state.interruption = interruption
        barrier.fetch()
    state.waits = 0
    state.path, state.interruption = path, elapsed
    assert barrier.fetch() == p64(1)
    assert bool(state.waits) is waits


def test_an_abandoned_successor_is_not_shared(monkeypatch):
    """One interrupt keeps a barrier from ending, and another stops the thread that waits to send its successor."""

    def interrupt(*_):
        raise Interrupt

    clock = count()
    monkeypatch.setattr(shared_barrier, "time", SimpleNamespace(monotonic=lambda: next(clock) ** 2))
    barrier = shared_barrier.SharedBarrier(lambda: p64(1), lambda: None)
    barrier.fetch()
    for owner, name in ((shared_barrier._Barrier, "end"), (shared_barrier.Wakeup, "wait")):
        with monkeypatch.context() as patch, pytest.raises(Interrupt):
            patch.setattr(owner, name, interrupt)
            barrier.fetch()
    assert barrier.fetch() == p64(1)


GREENLETS = """
from gevent import monkey; monkey.patch_all()
import gevent, random
from raftstorage.client.cluster.snapshots.shared_barrier import SharedBarrier

last_tid = queries = 0

def query():
    global queries
    queries += 1
    tid = last_tid.to_bytes(8)
    gevent.sleep(random.choice([0, 0.002]))
    return tid

def begin():
    global last_tid
    for _ in range(20):
        last_tid += 1
        acknowledged = last_tid.to_bytes(8)
        with gevent.Timeout(random.choice([0.001, 60, 60]), False):
            tid = barrier.fetch()
            assert not tid or tid >= acknowledged

barrier = SharedBarrier(query, tuple)
gevent.joinall([gevent.spawn(begin) for _ in range(20)], raise_error=True)
assert queries < last_tid / 2, queries
"""


@pytest.mark.integration
def test_greenlets_share_barriers_although_timeouts_interrupt_them():
    pytest.importorskip("gevent")
    done = subprocess.run([sys.executable, "-c", GREENLETS], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
