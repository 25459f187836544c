"""Simulated threads and synchronisation primitives: the `threading` API on greenlets.

A thread runs inside an iteration of its process's loop until it blocks. It therefore stops while the process is
paused, and never resumes after the process is killed.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from concurrent.futures import Executor, Future
from typing import TypeVar

from greenlet import GreenletExit, getcurrent, greenlet

from tests.simulation.world import SimLoop

Found = TypeVar("Found")


class SimThread(greenlet):
    """A thread that starts in the next iteration of `loop`. Exceptions from `work` are raised in that loop."""

    def __init__(self, loop: SimLoop, work: Callable[[], object]) -> None:
        world = getcurrent()
        while world.parent is not None:
            world = world.parent
        super().__init__(work, world)
        self.loop = loop
        self._abandoned = False
        loop.call_soon(self.switch)

    def wait(self, seconds: float | None) -> None:
        """Block until `wake` is called or `seconds` have passed. Spurious wakeups are possible."""
        if self._abandoned:
            raise GreenletExit
        timer = None if seconds is None else self.loop.call_later(seconds, self._resume)
        assert self.parent is not None
        self.parent.switch()
        if timer is not None:
            timer.cancel()

    def wake(self) -> None:
        self.loop.call_soon(self._resume)

    def _resume(self) -> None:
        if self:
            self.switch()

    def abandon(self) -> None:
        """Unwind the thread's stack at the end of a run, because the interpreter would keep it forever."""
        self._abandoned = True
        if self:
            self.throw()


def current() -> SimThread:
    thread = getcurrent()
    assert isinstance(thread, SimThread), "an event loop must never block"
    return thread


class WaitQueue:
    """Threads that wait for a condition."""

    def __init__(self) -> None:
        self._threads: list[SimThread] = []

    def until(self, condition: Callable[[], Found], seconds: float | None = None) -> Found:
        """Block until `condition()` is true or `seconds` have passed, and return its last result."""
        if found := condition():
            return found
        thread = current()
        end = None if seconds is None else thread.loop.time() + seconds
        while not found and (end is None or thread.loop.time() < end):
            self._threads.append(thread)
            thread.wait(None if end is None else end - thread.loop.time())
            self._threads.remove(thread)
            found = condition()
        return found

    def wake(self) -> None:
        for thread in self._threads:
            thread.wake()


def sleep(seconds: float) -> None:
    WaitQueue().until(bool, seconds)


class Event:
    def __init__(self) -> None:
        self._set = False
        self._waiting = WaitQueue()

    def is_set(self) -> bool:
        return self._set

    def set(self) -> None:
        self._set = True
        self._waiting.wake()

    def clear(self) -> None:
        self._set = False

    def wait(self, timeout: float | None = None) -> bool:
        return self._waiting.until(self.is_set, timeout)


class Lock:
    def __init__(self) -> None:
        self.depth = 0
        self._owner: greenlet | None = None
        self._waiting = WaitQueue()

    def _is_free(self) -> bool:
        return not self.depth

    def locked(self) -> bool:
        return self.depth > 0

    def acquire(self, blocking: bool = True, timeout: float | None = None) -> bool:
        timeout = None if timeout == -1 else timeout  # as in `threading`
        if not (self._is_free() or (blocking and self._waiting.until(self._is_free, timeout))):
            return False
        self._owner = getcurrent()
        self.depth += 1
        return True

    def release(self) -> None:
        self.depth -= 1
        self._waiting.wake()

    def __enter__(self) -> None:
        self.acquire()

    def __exit__(self, *_: object) -> None:
        self.release()


class RLock(Lock):
    def _is_free(self) -> bool:
        return self.depth <= 0 or self._owner is getcurrent()


class Condition:
    def __init__(self, lock: Lock | None = None) -> None:
        self._lock = lock or RLock()
        self._waiting = WaitQueue()

    def __enter__(self) -> None:
        self._lock.acquire()

    def __exit__(self, *_: object) -> None:
        self._lock.release()

    def wait_for(self, predicate: Callable[[], Found], timeout: float | None = None) -> Found:
        depth, self._lock.depth = self._lock.depth, 1
        self._lock.release()
        self._waiting.until(predicate, timeout)
        self._lock.acquire()
        self._lock.depth = depth
        return predicate()

    def notify_all(self) -> None:
        self._waiting.wake()

    notify = notify_all


class SimpleQueue:
    def __init__(self) -> None:
        self._items: deque[object] = deque()
        self._waiting = WaitQueue()

    def put(self, item: object) -> None:
        self._items.append(item)
        self._waiting.wake()

    def get(self) -> object:
        self._waiting.until(self._items.__len__)
        return self._items.popleft()


class InlineExecutor(Executor):
    """Replaces `ThreadPoolExecutor`: runs each task in the simulated thread that submits it."""

    def __init__(self, *_args: object, **_options: object) -> None:
        pass

    def submit(self, function: Callable[..., Found], /, *args: object, **options: object) -> Future[Found]:
        future: Future[Found] = Future()
        try:
            future.set_result(function(*args, **options))
        except Exception as error:
            future.set_exception(error)
        return future
