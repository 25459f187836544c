"""Native threads and locks that also work when gevent has replaced Python's threads with greenlets.

Event loops and blocking work need native threads. gevent's events work across native threads, but its locks do
not: if a native thread acquires one twice while a greenlet or another thread is waiting, the second release wakes
nobody. Use `shared_lock` and `shared_future` for state that a thread from `start_thread` shares with other
threads. Without gevent, these functions return the standard library's objects.

The locks of importlib and asyncio are gevent's too. So a native thread must not import a module, and a caller must
not start a loop thread of its own.
"""

from __future__ import annotations

import _thread
import queue
import signal
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any, cast

#: The operating system's thread ids of the running NativeThreads.
_native_thread_ids: set[int] = set()

#: How often a greenlet polls a lock that is taken.
LOCK_POLL_SECONDS = 0.001


def is_gevent_patched() -> bool:
    """Return whether gevent has replaced Python's threads with greenlets."""
    monkey: Any = sys.modules.get("gevent.monkey")
    return monkey is not None and bool(monkey.is_module_patched("threading"))


def is_eventlet_patched() -> bool:
    """Return whether eventlet has patched threading. Its greenlets cannot wait for native threads."""
    patcher: Any = sys.modules.get("eventlet.patcher")
    return patcher is not None and bool(patcher.is_monkey_patched("thread"))


def get_unpatched(module: str, name: str) -> Any:
    """Return the original `module.name` from before gevent's monkey-patching, or None if gevent is not active."""
    return sys.modules["gevent.monkey"].get_original(module, name) if is_gevent_patched() else None


class NativeThread:
    """A minimal `threading.Thread` that runs in a native thread even after gevent's monkey-patching."""

    def __init__(self, target: Callable[[], object], name: str = "", daemon: bool = True) -> None:
        self.name = name
        self._target = target
        # Held until the thread ends. With an event, gevent would report a deadlock if the caller's hub is idle.
        self._running = _GeventSafeLock()
        self._running.acquire()

    def start(self) -> None:
        get_unpatched("_thread", "start_new_thread")(self._run, ())

    def _run(self) -> None:
        number = threading.get_native_id()
        _native_thread_ids.add(number)
        try:
            self._target()
        finally:
            _native_thread_ids.discard(number)
            self._running.release()

    def join(self, timeout: float | None = None) -> None:
        if self._running.acquire(timeout=-1 if timeout is None else timeout):
            self._running.release()


def is_native_thread() -> bool:
    """Under gevent, return whether the current thread came from `start_thread`, and so runs no other greenlets."""
    return threading.get_native_id() in _native_thread_ids


class GeventKeepAlive:
    """Keeps this thread's gevent hub alive until `close`, so that its greenlets can wait for native threads.

    Otherwise gevent reports a deadlock when no greenlet can run and no event is pending.
    """

    def __init__(self) -> None:
        self._loop: Any = None
        if is_gevent_patched():
            self._loop = sys.modules["gevent"].get_hub().loop
            self._watcher = self._loop.async_()
            self._watcher.start(lambda: None)

    def close(self) -> None:
        """Re-enable gevent's deadlock detection. Any thread may call this."""
        if self._loop is not None:
            self._loop.run_callback_threadsafe(self._watcher.close)


Thread = threading.Thread | NativeThread


def new_thread(run: Callable[[], object], name: str) -> Thread:
    """Create a native daemon thread without starting it."""
    return (NativeThread if is_gevent_patched() else threading.Thread)(target=run, name=name, daemon=True)


def start_thread(run: Callable[[], object], name: str) -> Thread:
    """Start a native daemon thread that calls `run`."""
    thread = new_thread(run, name)
    thread.start()
    return thread


def block_exit_signals() -> None:
    """Under uWSGI, block termination signals in the current thread. Long-lived threads call this.

    uWSGI shuts down the process in whichever thread receives the signal, and two such threads would wait for each
    other.
    """
    if "uwsgi" in sys.modules and not is_gevent_patched():
        ends = {signal.SIGTERM, signal.SIGINT, signal.SIGQUIT, signal.SIGHUP}
        signal.pthread_sigmask(signal.SIG_BLOCK, ends)


def native_lock() -> _thread.LockType:
    """Return an unpatched lock, which only native threads may use."""
    return (get_unpatched("_thread", "allocate_lock") or _thread.allocate_lock)()


def native_queue() -> queue.SimpleQueue[Any]:
    """Return an unpatched queue, because gevent's queue works only within one native thread."""
    return (get_unpatched("queue", "SimpleQueue") or queue.SimpleQueue)()


class _GeventSafeLock:
    """A native lock that greenlets poll, because blocking could stall a holder in the same thread."""

    def __init__(self) -> None:
        self._lock = native_lock()
        self.release, self.locked = self._lock.release, self._lock.locked

    def acquire(self, blocking: bool = True, timeout: float = -1) -> bool:
        if not blocking or is_native_thread():
            return self._lock.acquire(blocking, timeout)
        started = time.monotonic()
        while not self._lock.acquire(blocking=False):
            if 0 <= timeout <= time.monotonic() - started:
                return False
            time.sleep(LOCK_POLL_SECONDS)  # gevent's sleep, which lets other greenlets run
        return True

    __enter__ = acquire

    def __exit__(self, *_: object) -> None:
        self.release()


def shared_lock() -> threading.Lock:
    """Return a lock that greenlets and native threads can share. Without gevent, it is a `threading.Lock`."""
    return cast("threading.Lock", _GeventSafeLock()) if is_gevent_patched() else threading.Lock()


def shared_future() -> Future[Any]:
    """Return a `concurrent.futures.Future` that greenlets and native threads can share."""
    future: Future[Any] = Future()
    if is_gevent_patched():
        future._condition = threading.Condition(shared_lock())
    return future
