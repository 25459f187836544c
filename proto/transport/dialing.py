"""The dialer, through which clients, commands, jobs, relays and peers connect to a node.

Each connection to an address may reach another node, or a hung one. So only a completed handshake counts, and its
connection is the one that is used. Attempts overlap, as in Happy Eyeballs (RFC 8305): across addresses and routes,
and also on one address, because a load balancer may send the next connection to another backend.

Only one layer repeats a failed attempt. A failure is normally final for its dial, and the caller dials again after
its own backoff. The dialer repeats only the failures that the caller names, because it would not repeat them.

A time limit applies to each step of a handshake, and does not count time in which this process could not run. A
distant link or a busy machine therefore makes a dial slow, but does not make it fail.

A node that restarts with a new IP address, as a Kubernetes pod does, is unreachable by name until DNS caches
expire. Such a node reports its IP address (`--advertise-ip`), and the other nodes forward this *IP hint* to their
peers and clients. A hint is tried after the addresses from DNS. Certificates are still checked against the name.
"""

from __future__ import annotations

import asyncio
import errno
import ipaddress
import math
import os
import socket
from collections import Counter
from collections.abc import Awaitable, Callable, Hashable, Sequence
from contextlib import AsyncExitStack, ExitStack
from typing import Generic, TypeVar

from raftstorage.proto.transport.sockets import socket_for

T = TypeVar("T")
#: A way to a node: an IP address, a host name or a route through a relay.
W = TypeVar("W", bound=Hashable)

#: An IP address and a port, or the path of a Unix socket and 0.
SocketAddress = tuple[str, int]

#: How long each step of connecting may take: TCP, TLS, the node's first frame, and a relay's answer.
CONNECT_TIMEOUT_SECONDS = 3.0
#: How long an attempt runs before the next attempt starts.
ATTEMPT_DELAY_SECONDS = 0.25
#: The minimum time between the starts of two connections, as in RFC 8305.
MIN_ATTEMPT_GAP_SECONDS = 0.01
#: A schedule of overlapping attempts on one way. Its nth number says for how many redial delays n running attempts
#: must be silent before another starts. With 0, that attempt starts together with the previous attempt. Doubling
#: suits a caller that dials again if all attempts fail.
DOUBLING_OVERLAPS = (1, 2, 4)
#: The schedule of calls. A slow node gets at most three copies. The second and the third start together, so that a
#: round-robin gRPC proxy sends them to different backends.
CALL_OVERLAPS = (1, 0)
#: The schedule of urgent steps, without backoff. If a load balancer chooses randomly among three backends, of
#: which one is dead, all six attempts reach that backend in one dial of 729.
URGENT_OVERLAPS = (1,) * 5
#: How many attempts on one way may fail, and the pause after the first failure. The pause doubles, up to
#: ATTEMPT_DELAY_SECONDS.
MAX_FAILURES_PER_WAY, FAILURE_PAUSE_SECONDS = 4, 0.025
#: While a step has a time limit, a dial checks for new ways at least once in this many attempt delays.
MAX_TICK_DELAYS = 4
#: A tick that is this late shows that the event loop is overloaded, and that responses wait in this process. It
#: counts as this fraction of a tick, because more attempts would add to the load that delays the earlier ones.
LATE_TICK_SECONDS, LATE_TICK_WEIGHT = 0.1, 0.2
#: At such a tick, the running attempts must have been silent this much longer before another overlaps them.
LATE_OVERLAP_SECONDS = 1.0
#: The maximum number of IP hints in a process. The oldest hint is dropped first.
MAX_IP_HINTS = 1024
_MAX_ADDRESS_LENGTH = 300

#: Maps a node's advertised host:port to its latest IP hint. Like the resolver, it serves the whole process.
_ip_hints: dict[str, str] = {}


def is_unicast_ip(text: str) -> bool:
    """Return whether `text` is the IPv4 or IPv6 address of a single host, without a scope id."""
    try:
        ip = ipaddress.ip_address(text)
    except ValueError:
        return False
    return not (ip.is_unspecified or ip.is_multicast or "%" in text)


def record_ip_hint(address: str, ip: str) -> None:
    """Record that the node with the advertised host:port `address` has the IP address `ip`.

    Both values come from the network. An empty or invalid hint is ignored.
    """
    if ip and _ip_hints.get(address) != ip and len(address) <= _MAX_ADDRESS_LENGTH and is_unicast_ip(ip):
        _ip_hints[address] = ip
        for oldest in list(_ip_hints)[:-MAX_IP_HINTS]:
            _ip_hints.pop(oldest, None)


def ip_hint(address: str) -> str:
    """Return the IP hint for the advertised host:port `address`, or "" if there is none."""
    return _ip_hints.get(address, "")


class Attempt(Generic[W, T]):
    """One connection in the making, on one of the ways that `dial_first` was given."""

    #: What the handshake returned. It is set only on the attempt that `dial_first` returns.
    result: T

    def __init__(self, way: W, clock: Callable[[], float], on_step: Callable[[], None]) -> None:
        self.way = way
        #: Closes the connection. The caller of `dial_first` must exit it.
        self.resources = AsyncExitStack()
        self.steps = 0
        self.is_urgent = False
        self.step_seconds = self.redial_seconds = math.inf
        self.step_started = clock()
        self._clock, self._on_step = clock, on_step

    def start_step(self, seconds: float, redial_seconds: float = 0.0, *, is_urgent: bool = False) -> None:
        """Start a step that should take one round trip, and fails after `seconds`.

        `redial_seconds`, and at least ATTEMPT_DELAY_SECONDS, is the delay in the dial's schedule of overlapping
        attempts on the same way. While all of them are at an urgent step, that schedule is URGENT_OVERLAPS.
        """
        self.steps += 1
        self.is_urgent = is_urgent
        self.step_seconds, self.step_started = seconds, self._clock()
        self.redial_seconds = max(redial_seconds, ATTEMPT_DELAY_SECONDS)
        self._on_step()

    def start_nested_dial(self) -> None:
        """Start a step that dials, and so limits and repeats its own attempts."""
        self.start_step(math.inf, math.inf)


class NoConnection(Exception):
    """Every way has failed. The `failures` that `dial_first` was given have the reasons."""


async def dial_first(
    ways: Callable[[], Sequence[W]],
    handshake: Callable[[Attempt[W, T]], Awaitable[T]],
    failures: dict[W, Exception],
    *,
    may_differ: Callable[[Exception], bool] = lambda error: False,
    overlaps: Sequence[int] = DOUBLING_OVERLAPS,
    gap_seconds: float = MIN_ATTEMPT_GAP_SECONDS,
    max_failures: int = MAX_FAILURES_PER_WAY,
) -> Attempt[W, T]:
    """Return the first attempt whose handshake succeeds, with its connection open. Closes all other attempts.

    Args:
        ways: Returns the addresses or routes, in order of preference. It is called repeatedly, so that a new IP
            hint takes effect during the wait.
        handshake: Connects, and waits until the other end has answered. It announces each step to its `Attempt`,
            and registers what it opens with `Attempt.resources`.
        failures: Receives the error of each way that has failed. A step that took too long is a TimeoutError.
        may_differ: Returns whether to repeat an attempt that has this error, after a pause.
        overlaps: When to overlap silent attempts on one way; see DOUBLING_OVERLAPS. It may grow meanwhile.
        gap_seconds: The minimum time between the starts of two attempts.
        max_failures: How many attempts on one way may have an error that may differ.

    Raises:
        NoConnection: All ways have failed.
    """
    return await _Dialer(ways, handshake, failures, may_differ, overlaps, gap_seconds, max_failures).run()


class _Dialer(Generic[W, T]):
    """The state of one call of `dial_first`."""

    def __init__(
        self,
        ways: Callable[[], Sequence[W]],
        handshake: Callable[[Attempt[W, T]], Awaitable[T]],
        failures: dict[W, Exception],
        may_differ: Callable[[Exception], bool],
        overlaps: Sequence[int],
        gap_seconds: float,
        max_failures: int,
    ) -> None:
        self._ways, self._handshake, self._failures = ways, handshake, failures
        self._may_differ, self._overlaps, self._gap_seconds = may_differ, overlaps, gap_seconds
        self._max_failures = max_failures
        self._loop = asyncio.get_running_loop()
        self._changed = asyncio.Event()
        self._tasks: list[asyncio.Task[None]] = []
        self._running: dict[Attempt[W, T], asyncio.Task[None]] = {}
        self._started: Counter[W] = Counter()
        self._failed: Counter[W] = Counter()
        self._last_start = -math.inf  # when the latest attempt starts, on the loop's clock
        self._winner: Attempt[W, T] | None = None
        self._is_decided = False
        self._elapsed, self._ticked_at = 0.0, self._loop.time()
        self._tick_seconds = ATTEMPT_DELAY_SECONDS

    def _clock(self) -> float:
        """Return the seconds since the start, without the time in which this process could not run."""
        return self._elapsed + min(self._loop.time() - self._ticked_at, self._tick_seconds)

    def _on_step(self) -> None:
        if self._tick_seconds > ATTEMPT_DELAY_SECONDS:
            self._changed.set()

    def _choose_tick_seconds(self, usable: Sequence[W]) -> float:
        """Return how long nothing can become due. A process may have hundreds of dials, so none polls idly."""
        if {*usable} - {each.way for each in self._running}:
            return ATTEMPT_DELAY_SECONDS
        limits = [each.step_started + each.step_seconds for each in self._running]
        limits += map(self._find_due_time, usable)
        if (seconds := min(limits, default=0.0) - self._elapsed) == math.inf:
            return seconds
        return min(max(seconds, ATTEMPT_DELAY_SECONDS), MAX_TICK_DELAYS * ATTEMPT_DELAY_SECONDS)

    async def run(self) -> Attempt[W, T]:
        try:
            try:
                while self._winner is None:
                    await self._tick()
            finally:
                self._is_decided = True
                for attempt in list(self._running):
                    self._running.pop(attempt).cancel()
                if unfinished := [task for task in self._tasks if not task.done()]:
                    await asyncio.wait(unfinished)
        except BaseException:
            if self._winner is not None:
                await self._winner.resources.aclose()
            raise
        return self._winner

    async def _tick(self) -> None:
        """End the attempts that are overdue, start at most one attempt, and wait for a result or the next tick."""
        now = self._loop.time()
        is_late = now - self._ticked_at > self._tick_seconds + LATE_TICK_SECONDS
        self._elapsed = self._elapsed + LATE_TICK_WEIGHT * self._tick_seconds if is_late else self._clock()
        self._ticked_at = now
        self._expire()
        usable = [way for way in self._ways() if way not in self._failures]
        if not (self._running or usable):
            raise NoConnection
        # An attempt starts just after a tick, so its silence is rounded to the nearest tick.
        horizon = self._elapsed + (-LATE_OVERLAP_SECONDS if is_late else ATTEMPT_DELAY_SECONDS / 2)
        if due := [way for way in usable if self._find_due_time(way) <= horizon]:
            self._start_attempt(min(due, key=self._started.__getitem__))
        self._changed.clear()
        # A new attempt has not announced its first step yet.
        self._tick_seconds = ATTEMPT_DELAY_SECONDS if due else self._choose_tick_seconds(usable)
        if self._tick_seconds == math.inf:
            await self._changed.wait()
            return
        timer = self._loop.call_later(self._tick_seconds, self._changed.set)
        try:
            await self._changed.wait()
        finally:
            timer.cancel()

    def _find_due_time(self, way: W) -> float:
        """Return when the next attempt on `way` may start, on the dial's clock."""
        running = [each for each in self._running if each.way == way]
        overlaps = URGENT_OVERLAPS if all(each.is_urgent for each in running) else self._overlaps
        if len(running) > len(overlaps) or any(each.redial_seconds == math.inf for each in running):
            return math.inf
        times = (each.step_started + overlaps[len(running) - 1] * each.redial_seconds for each in running)
        return max(times, default=-math.inf)

    def _start_attempt(self, way: W) -> None:
        attempt: Attempt[W, T] = Attempt(way, self._clock, self._on_step)
        now = self._loop.time()
        pause = FAILURE_PAUSE_SECONDS * 2 ** (self._failed[way] - 1) if self._failed[way] else 0.0
        self._last_start = max(now + min(pause, ATTEMPT_DELAY_SECONDS), self._last_start + self._gap_seconds)
        self._started[way] += 1
        self._running[attempt] = self._loop.create_task(self._run_attempt(attempt, self._last_start - now))
        self._tasks.append(self._running[attempt])
        running = sum(each.way == way for each in self._running)
        if running <= len(self._overlaps) and not self._overlaps[running - 1]:
            self._start_attempt(way)

    def _expire(self) -> None:
        """Give up on each way with an overdue step. Its attempts that are at another step continue."""
        for late in [each for each in self._running if self._elapsed - each.step_started >= each.step_seconds]:
            self._failures.setdefault(late.way, TimeoutError(f"no response in {late.step_seconds:g} s"))
            for attempt in [each for each in self._running if each.way == late.way and each.steps == late.steps]:
                self._running.pop(attempt).cancel()

    async def _run_attempt(self, attempt: Attempt[W, T], pause: float) -> None:
        way = attempt.way
        try:
            if pause:
                await asyncio.sleep(pause)
            async with attempt.resources:
                attempt.result = await self._handshake(attempt)
                if not self._is_decided:
                    self._is_decided, self._winner = True, attempt
                    attempt.resources = attempt.resources.pop_all()
        except Exception as error:
            self._failed[way] += 1
            if self._failed[way] >= self._max_failures or not self._may_differ(error):
                self._failures.setdefault(way, error)
        except asyncio.CancelledError:
            if attempt in self._running:  # the handshake was cancelled from within, and not by the dialer
                closed = ConnectionAbortedError(errno.ECONNABORTED, "the connection was closed")
                self._failures.setdefault(way, closed)
            raise
        finally:
            if self._running.pop(attempt, None) is not None:
                self._changed.set()


async def dial(address: SocketAddress) -> socket.socket:
    """Return a non-blocking socket connected to `address`, without a time limit. Raises OSError on failure.

    This avoids `loop.sock_connect`, because uvloop resolves even numeric addresses in threads that never exit.
    """
    loop = asyncio.get_running_loop()
    sock, where = socket_for(address)
    with ExitStack() as on_failure:
        on_failure.callback(sock.close)
        sock.setblocking(False)
        if (code := sock.connect_ex(where)) == errno.EINPROGRESS:
            writable = asyncio.Event()
            loop.add_writer(sock, writable.set)
            try:
                await writable.wait()
            finally:
                loop.remove_writer(sock)
            code = sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
        if code:
            raise OSError(code, os.strerror(code))
        on_failure.pop_all()
    return sock
