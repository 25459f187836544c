"""Dispatches the editors' requests to the workers of `core_editor`. See `cores`.

These functions run in the process that forks the workers. It has started Plone, and has never opened a client.
"""

from __future__ import annotations

import multiprocessing
import random
import time
from collections import Counter, deque
from dataclasses import dataclass, field
from multiprocessing.connection import Connection, wait
from typing import NamedTuple

from tests.bench.core_editor import Order, Report, Round, run_worker
from tests.bench.site_worker import Server

#: The saves of a round's first seconds do not count. The editors start at random times in the first half of these.
RAMP_UP_SECONDS = 0.2


class Traffic(NamedTuple):
    """How requests arrive, and which worker gets them.

    Attributes:
        load: A key of `core_editor.LOADS`.
        is_balanced: Whether a request goes to the worker that has been idle longest, instead of its editor's own.
        rate: The requests per second, which arrive at random times. If it is 0, each editor sends the next request
            as soon as the previous one has ended.
    """

    load: str
    editors: int
    is_balanced: bool = False
    rate: float = 0.0

    @property
    def workers(self) -> int:
        return 2 * self.editors if self.is_balanced else self.editors


@dataclass
class Tally:
    """What happened in a round: the workers' counts, each ended request's seconds, and each editor's saves."""

    counts: Counter = field(default_factory=Counter)
    seconds: list[float] = field(default_factory=list)
    saves: Counter = field(default_factory=Counter)


class Dispatcher:
    """The workers of one storage. A request that is unfinished at the end of a round continues in the next."""

    def __init__(self, server: Server, workers: int, uses_reservations: bool) -> None:
        context = multiprocessing.get_context("fork")
        self._processes = []
        self._workers: list[Connection] = []
        for number in range(workers):
            ours, theirs = context.Pipe()
            arguments = server, number, uses_reservations, theirs
            process = context.Process(target=run_worker, args=arguments, daemon=True)  # ends if a later one fails
            process.start()
            theirs.close()  # so that `recv` fails if the worker has failed
            self._processes.append(process)
            self._workers.append(ours)
            ours.recv()  # one worker after the other, because filling the caches saves pages
        self._idle = deque(self._workers)
        self._paused: dict[Connection, Order] = {}
        self._arrivals: deque[Order] = deque()
        self._sent = Counter()  # by editor
        self._date = (time.time() // 60 + 1) * 60

    def close(self) -> None:
        for process in self._processes:
            process.kill()
            process.join()

    def skip_time(self, seconds: float) -> None:
        self._date += seconds

    def run_round(self, traffic: Traffic, seconds: float, stretch: float, seed: int) -> Tally:
        """Run a round that counts the saves of `seconds`. With 0, it only ends the unfinished requests."""
        length = RAMP_UP_SECONDS + seconds if seconds else 0.0
        if seconds:
            self._plan_arrivals(traffic, length, random.Random(seed))
        part = Round(length, stretch, self._date, time.monotonic(), is_last=not seconds)
        busy, self._paused = self._paused, {}
        for worker in busy:
            worker.send(part)
        tally = Tally()
        while (timeout := self._dispatch_arrivals(traffic, part, busy)) is not None or busy:
            for worker in wait(busy, timeout):
                self._record_report(traffic, part, worker, busy.pop(worker), tally)
        self._arrivals = deque(each._replace(at=each.at - length) for each in self._arrivals)
        self._date += length
        return tally

    def _plan_arrivals(self, traffic: Traffic, length: float, rng: random.Random) -> None:
        if traffic.rate:
            at = 0.0
            while (at := at + rng.expovariate(traffic.rate)) < length:
                self._add_arrival(traffic, rng.randrange(traffic.editors), at)
            return
        waiting = {order.editor for order in (*self._paused.values(), *self._arrivals)}
        editors = [each for each in range(traffic.editors) if each not in waiting]
        for at, editor in sorted((rng.uniform(0, RAMP_UP_SECONDS / 2), each) for each in editors):
            self._add_arrival(traffic, editor, at)

    def _add_arrival(self, traffic: Traffic, editor: int, at: float) -> None:
        self._arrivals.append(Order(traffic.load, editor, editor + self._sent[editor], at))
        self._sent[editor] += 1

    def _dispatch_arrivals(self, traffic: Traffic, part: Round, busy: dict[Connection, Order]) -> float | None:
        """Send the requests that are due. Return the real seconds until the next one, if a worker is idle."""
        while self._arrivals:
            order = self._arrivals[0]
            allowed = self._workers[: traffic.workers] if traffic.is_balanced else [self._workers[order.editor]]
            worker = next((each for each in self._idle if each in allowed), None)
            if worker is None:
                return None
            if (left := order.at - part.now()) > 0:
                return left * part.stretch
            self._idle.remove(worker)
            busy[worker] = self._arrivals.popleft()
            worker.send((part, order._replace(at=part.now())))
        return None

    def _record_report(
        self, traffic: Traffic, part: Round, worker: Connection, order: Order, tally: Tally
    ) -> None:
        report: Report = worker.recv()
        tally.counts.update(report.counts)
        if (request := report.request) is None:
            self._paused[worker] = order._replace(at=order.at - max(report.at, part.seconds))
            return
        self._idle.append(worker)
        tally.counts.update(requests=1, attempts=request.attempts, failed=int(not request.is_saved))
        tally.seconds.append(report.at + report.counts["skipped"] - order.at)
        if request.is_saved and RAMP_UP_SECONDS <= report.at < part.seconds:
            tally.saves[order.editor] += 1
        if not traffic.rate and report.at < part.seconds:
            self._add_arrival(traffic, order.editor, report.at)


_dispatchers: dict[str, Dispatcher] = {}


def start_team(name: str, server: Server, workers: int, uses_reservations: bool) -> None:
    _dispatchers[name] = Dispatcher(server, workers, uses_reservations)


def call_team(name: str, method, *arguments):
    """Call a method of `Dispatcher` on the team of that name."""
    return method(_dispatchers[name], *arguments)


def stop_teams() -> None:
    while _dispatchers:
        _dispatchers.popitem()[1].close()
