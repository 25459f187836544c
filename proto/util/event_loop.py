"""Event loops for nodes and clients, including one whose callbacks other threads can run inline.

Submitting work to a loop and waiting for the result normally costs two thread switches. `InlineEventLoop` avoids
them: the calling thread takes the loop lock and does the work itself, while the loop's own thread is held off.
"""

from __future__ import annotations

import asyncio
import contextvars
import selectors
import sys
import threading
from collections import deque
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import TypeVar, TypeVarTuple, Unpack

from raftstorage.proto.util.threads import is_gevent_patched, native_lock

T = TypeVar("T")
Ts = TypeVarTuple("Ts")


class ServiceStopped(BaseException):
    """Unwinds the stack of a service on the loop that cannot continue.

    None of the service's code may run afterwards. The callers that were waiting for it have already been notified.
    """


class InlineEventLoop(asyncio.SelectorEventLoop):
    """An event loop that lets other threads run work on it inline, while its own thread waits in `select`.

    Any thread except the loop's own may call `run_inline`, including a thread that runs another event loop.
    """

    def __init__(self) -> None:
        self._loop_lock = native_lock()  # Held by the thread that is running the loop's callbacks.
        # Taken before the loop lock, so that a busy loop cannot starve a thread that is waiting for it.
        self._entry_lock = native_lock()
        # Callbacks scheduled during `run_inline`, which the same thread will run.
        self._inline_callbacks: deque[asyncio.Handle] | None = None
        self._inline_thread = 0
        # Threads inside `run_inline`, which hold or wait for the loop lock.
        self._entered_threads: set[int] = set()
        self._queued_work: deque[tuple[Callable[[], object], Callable[[BaseException], object]]] = deque()
        self._needs_wakeup = False  # True if inline work scheduled a task or timer for the loop's own thread.
        self._deferred: list[Callable[[], object]] = []
        super().__init__(_Selector(self))

    def run_forever(self) -> None:
        with self._loop_lock:
            super().run_forever()

    def acquire_loop_lock(self) -> None:
        """Reacquire the loop lock. The loop's own thread calls this after `select`."""
        with self._entry_lock:
            self._loop_lock.acquire()

    def release_loop_lock(self) -> None:
        self._loop_lock.release()

    @property
    def is_running_inline(self) -> bool:
        """Whether the current thread is running the loop's callbacks inline."""
        return self._inline_thread == threading.get_ident()

    @property
    def has_queued_work(self) -> bool:
        """Whether another thread has queued work that the current inline run will also execute."""
        return bool(self._queued_work)

    def defer_if_inline(self, work: Callable[[], object]) -> bool:
        """Defer `work` until this thread leaves `run_inline`. Returns False if the thread is not inside it.

        This happens when a signal handler interrupts `run_inline`. If the handler waited for the loop, it would
        deadlock.
        """
        if threading.get_ident() not in self._entered_threads:
            return False
        self._deferred.append(work)
        return True

    def run_inline(self, work: Callable[[], object], on_error: Callable[[BaseException], object]) -> None:
        """Call `work` under the loop lock, followed by all callbacks that it schedules with `call_soon`.

        The thread that gets the lock also runs the work of all threads that are waiting for it. If any of that
        work raises, or the thread is interrupted (for example by Ctrl-C), `on_error` is called with the exception
        while the lock is still held. No further callbacks run.
        """
        soon: deque[asyncio.Handle] = deque()
        queued = self._queued_work
        error_handlers: list[Callable[[BaseException], object]] = []
        queued.append((work, on_error))
        try:
            self._entered_threads.add(threading.get_ident())
            with self._entry_lock, self._loop_lock:
                if not queued:
                    return
                outer = asyncio._get_running_loop()
                try:
                    self._inline_thread, self._inline_callbacks = threading.get_ident(), soon
                    asyncio._set_running_loop(self)
                    while queued:
                        error_handlers.append(queued[0][1])
                        queued.popleft()[0]()
                    while soon:
                        handle = soon.popleft()
                        if not handle.cancelled():
                            handle._callback(*handle._args)  # type: ignore[attr-defined]
                except BaseException as error:
                    soon.clear()  # the callbacks would operate on half-updated state
                    # Set the running loop here, because the error may have occurred before it was set.
                    asyncio._set_running_loop(self)
                    if not isinstance(error, ServiceStopped):
                        for handler in error_handlers:
                            handler(error)
                        raise
                finally:  # keep on one line: an asynchronous exception can occur after any call
                    self._inline_callbacks = None; self._inline_thread = 0; asyncio._set_running_loop(outer)  # fmt: skip # noqa: E501, E702
        finally:
            self._entered_threads.discard(threading.get_ident())
            if self._needs_wakeup:
                self._needs_wakeup = False
                self.call_soon_threadsafe(_noop)
            while self._deferred:
                self._deferred.pop()()

    def call_soon(
        self, callback: Callable[[Unpack[Ts]], object], *args: *Ts, context: contextvars.Context | None = None
    ) -> asyncio.Handle:
        """Schedule a callback. During `run_inline`, the calling thread will run it.

        Task steps, which have a context, always run in the loop's own thread, because the calling thread may
        itself be inside a task.
        """
        soon = self._inline_callbacks
        if soon is None:
            return super().call_soon(callback, *args, context=context)
        if context is not None:
            self._needs_wakeup = True
            return super().call_soon(callback, *args, context=context)
        handle = asyncio.Handle(callback, args, self)
        soon.append(handle)
        return handle

    def call_at(
        self,
        when: float,
        callback: Callable[[Unpack[Ts]], object],
        *args: *Ts,
        context: contextvars.Context | None = None,
    ) -> asyncio.TimerHandle:
        self._needs_wakeup = self._needs_wakeup or self._inline_callbacks is not None
        return super().call_at(when, callback, *args, context=context)


class _Selector(selectors.DefaultSelector):
    def __init__(self, loop: InlineEventLoop) -> None:
        super().__init__()
        self._loop = loop

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        self._loop.release_loop_lock()
        try:
            return super().select(timeout)
        finally:
            self._loop.acquire_loop_lock()


def _noop() -> None:
    """Do nothing. Scheduling this callback wakes the loop, so that it checks its timers and tasks."""


def new_event_loop(allow_inline: bool = False) -> asyncio.AbstractEventLoop:
    """Create an event loop. It is uvloop's, except on Windows, which uvloop does not support.

    uvloop saves about 25% of a client's CPU time per load, and 10% of a node's per commit. With `allow_inline`,
    return an `InlineEventLoop` instead, unless gevent has patched threading.
    """
    if allow_inline and not is_gevent_patched():
        return InlineEventLoop()
    if sys.platform == "win32":
        return asyncio.new_event_loop()
    import uvloop

    return uvloop.new_event_loop()


def call_outside_loop(function: Callable[[], T]) -> T:
    """Call a blocking function that runs its own event loop, in another thread if this thread runs a loop."""
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        pass
    else:
        with ThreadPoolExecutor(1) as thread:
            return thread.submit(function).result()
    return function()
