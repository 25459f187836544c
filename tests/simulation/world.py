"""Simulated time: one clock, one order of events, and a separate event loop for each process.

A paused process's loop is not run, and a killed process's loop is discarded. The simulator never reads a real
clock, and all randomness comes from the seed.
"""

from __future__ import annotations

import asyncio
import gc
import hashlib
import heapq
import itertools
import logging
import random
import sys
from collections import Counter, deque
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any, TypeAlias

#: Maximum iterations of one loop before other loops run at the same simulated time.
MAX_ITERATIONS_PER_TURN = 20
MAX_CLEANUP_WAITS = 20

Trace: TypeAlias = Callable[[str], None]


class Exit(SystemExit):
    """Ends the simulated process. It is a SystemExit, because asyncio propagates that through callbacks and
    tasks.
    """


class Violation(AssertionError):
    """A guarantee was violated."""


class SimHandle(asyncio.TimerHandle):
    """A scheduled callback. It has no context, because the simulated code uses no context variables."""

    __slots__ = ()
    _callback: Any  # None if cancelled
    _args: Any
    _loop: SimLoop

    def __init__(self, callback: Any, args: Any, loop: SimLoop, when: float) -> None:
        self._callback = callback
        self._args = args
        self._loop = loop
        self._when = when

    def cancel(self) -> None:
        self._callback = self._args = None

    def cancelled(self) -> bool:
        return self._callback is None


class SimLoop(asyncio.BaseEventLoop):
    """An asyncio loop on the world's clock. The world calls `turn` when the loop has work to do.

    Timers are events of the world. Many methods duplicate those of asyncio, which are slower.
    """

    _ready: deque[SimHandle]
    get_debug = bool  # returns False cheaply; asyncio calls it all the time

    def __init__(self, world: World, name: str) -> None:
        super().__init__()
        self._world = world
        self.name = name
        self.gone = False  # whether the process has died
        self._paused = False
        self._queued = False  # whether the loop is in `World.runnable`
        self.create_future = partial(asyncio.Future, loop=self)  # type: ignore[method-assign]
        self.set_exception_handler(self._failed)

    def time(self) -> float:
        return self._world.now

    def call_soon_threadsafe(  # type: ignore[override]
        self, callback: Any, *args: Any, context: Any = None
    ) -> asyncio.Handle:
        return self.call_soon(callback, *args)

    def call_soon(  # type: ignore[override]
        self, callback: Any, *args: Any, context: Any = None
    ) -> asyncio.Handle:
        handle = SimHandle(callback, args, self, 0.0)
        self._ready.append(handle)
        if not self._queued:
            self._queue()
        return handle

    def call_later(  # type: ignore[override]
        self, delay: float, callback: Any, *args: Any, context: Any = None
    ) -> asyncio.TimerHandle:
        return self.call_at(self._world.now + delay, callback, *args)

    def call_at(  # type: ignore[override]
        self, when: float, callback: Any, *args: Any, context: Any = None
    ) -> asyncio.TimerHandle:
        handle = SimHandle(callback, args, self, when)
        self._world.at(when, handle)
        return handle

    @property
    def paused(self) -> bool:
        """Whether the process is stopped. Callbacks that become due wait until it resumes."""
        return self._paused

    @paused.setter
    def paused(self, paused: bool) -> None:
        self._paused = paused
        if self._ready and not self._queued:
            self._queue()

    def _queue(self) -> None:
        if not self._paused:
            self._queued = True
            self._world.runnable.append(self)

    def skip(self) -> None:
        """Give up the loop's turn, because it is paused or dead."""
        self._queued = False

    def due(self, handle: SimHandle) -> None:
        """Queue a timer that has become due."""
        self._ready.append(handle)
        if not self._queued:
            self._queue()

    def turn(self) -> None:
        """Run the ready callbacks, and those that they schedule. Exit propagates to the caller.

        This replaces `BaseEventLoop._run_once`, which would poll a selector in each iteration.
        """
        ready = self._ready
        asyncio._set_running_loop(self)
        try:
            for _ in range(MAX_ITERATIONS_PER_TURN):
                for _ in range(len(ready)):
                    handle = ready.popleft()
                    callback = handle._callback
                    if callback is None:
                        continue
                    try:
                        callback(*handle._args)
                    except (SystemExit, KeyboardInterrupt):
                        raise
                    except BaseException as error:
                        self.call_exception_handler({"message": f"in {callback!r}", "exception": error})
                if not ready:
                    break
        finally:
            asyncio._set_running_loop(None)
            self._queued = False
            if ready:
                self._queue()

    def run(self, function: Callable[[], Any]) -> Any:
        """Call `function` with this loop set as the running loop."""
        asyncio._set_running_loop(self)
        try:
            return function()
        finally:
            asyncio._set_running_loop(None)

    def _failed(self, loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        error = context.get("exception")
        if isinstance(error, Violation):
            self._world.errors.append(str(error))
        else:
            self._world.errors.append(f"{self.name}: {context.get('message')}: {error!r}")

    def _write_to_self(self) -> None: ...
    def add_signal_handler(self, *_: Any) -> None: ...  # type: ignore[override]


class World:
    """The clock and scheduler of a run. `trace` is called with each log line, and `digest` is the hash of all
    lines.
    """

    def __init__(self, seed: str, trace: Trace | None = None) -> None:
        self.seed = seed
        self.now = 0.0
        self.counts: Counter[str] = Counter()  # events that a campaign adds to its totals
        self.errors: list[str] = []  # uncaught exceptions, which always fail the run
        self.loops: dict[SimLoop, Callable[[int], None]] = {}  # each with its exit callback
        self._graveyard: list[SimLoop] = []
        self.runnable: deque[SimLoop] = deque()  # loops that have work to do now
        self._events: list[tuple[float, int, Callable[[], object] | SimHandle]] = []
        self._order = itertools.count()
        self._hash = hashlib.sha256()
        self._trace = trace
        self.lines = 0

    def random(self, purpose: str) -> random.Random:
        """Return a separate random source for `purpose`, so that removing one fault does not change all the
        others.
        """
        return random.Random(f"{self.seed}/{purpose}")

    def log(self, line: str) -> None:
        self.lines += 1
        text = f"{self.now:9.4f} {line}"
        self._hash.update(text.encode() + b"\n")
        if self._trace is not None:
            self._trace(text)

    @contextmanager
    def record_violation(self) -> Iterator[None]:
        """Let a Violation fail the run, even if it only ends a task whose result nothing reads."""
        try:
            yield
        except Violation as violation:
            self.errors.append(str(violation))
            raise

    def silence(self) -> None:
        """Exclude all further log lines from the trace and the digest."""
        self.log = lambda line: None  # type: ignore[method-assign]

    @property
    def digest(self) -> str:
        return self._hash.hexdigest()

    def at(self, when: float, do: Callable[[], object] | SimHandle) -> None:
        heapq.heappush(self._events, (max(when, self.now), next(self._order), do))

    def after(self, delay: float, do: Callable[[], object]) -> None:
        self.at(self.now + delay, do)

    def new_loop(self, name: str, ended: Callable[[int], None]) -> SimLoop:
        """Return the loop of a new process. `ended(status)` is called when the loop raises Exit."""
        loop = SimLoop(self, name)
        self.loops[loop] = ended
        return loop

    def drop(self, loop: SimLoop) -> None:
        """Stop running a dead process's loop. It stays referenced, so that the cleanup code of its coroutines does
        not run.
        """
        if self.loops.pop(loop, None) is not None:
            loop.gone = True
            self._graveyard.append(loop)

    def run(self, until: float, done: Callable[[], bool] | None = None) -> None:
        """Run until the time `until`, or until `done()` is true. Raises Violation if a check fails."""
        events, runnable = self._events, self.runnable
        while done is None or not done():
            if self.errors:
                raise Violation(self.errors[0])
            if runnable:
                self.turn(runnable.popleft())
                continue
            if not events:
                raise Violation("deadlock: no events are left")
            if events[0][0] > until:
                self.now = until
                return
            due, _, do = heapq.heappop(events)
            if not isinstance(do, SimHandle):
                self.now = due
                do()
            elif do._callback is not None and not do._loop.gone:
                self.now = due
                do._loop.due(do)

    def turn(self, loop: SimLoop) -> None:
        if loop.gone or loop.paused:
            loop.skip()
            return
        try:
            loop.turn()
        except Exit as end:
            ended = self.loops.get(loop)
            if ended is not None:
                ended(int(end.code or 0))

    @contextmanager
    def running(self) -> Iterator[None]:
        """Disable logging, garbage collection and generator finalisers for a whole run, and close the world
        afterwards.
        """
        logging.disable(logging.CRITICAL)
        gc.disable()  # the time at which an abandoned task is collected must not depend on memory use
        hooks = sys.get_asyncgen_hooks()
        # A dead process must not run the cleanup code of its async generators either.
        sys.set_asyncgen_hooks(finalizer=lambda generator: None)
        try:
            yield
        finally:
            self.close()
            sys.set_asyncgen_hooks(*hooks)
            gc.enable()
            logging.disable(logging.NOTSET)

    def close(self) -> None:
        """Release all loops, and ignore errors from the cleanup code of their coroutines."""
        for loop in [*self.loops, *self._graveyard]:
            loop.set_exception_handler(lambda *_: None)
            loop.run(partial(self._forget, loop))
        self.loops.clear()
        self._graveyard.clear()

    def _forget(self, loop: SimLoop) -> None:
        gone: set[asyncio.Task[Any]] = set()
        while tasks := asyncio.all_tasks(loop) - gone:  # closing one task may start another
            gone |= tasks
            for task in tasks:
                task._log_destroy_pending = False  # type: ignore[attr-defined]
                coroutine = task.get_coro()
                with suppress(BaseException):  # errors of a dead process do not matter
                    assert isinstance(coroutine, Coroutine)
                    for _ in range(MAX_CLEANUP_WAITS):  # `close` would abandon cleanup code that waits
                        coroutine.throw(Exit())
