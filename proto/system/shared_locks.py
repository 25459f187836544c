"""Locks that a thread of `start_thread`, as a loop's, shares with any other thread.

Without gevent they are Python's. gevent's own will not do: when a real thread takes one twice while a greenlet or
another thread waits for it, the second release wakes nobody.
"""

from __future__ import annotations

import threading
import time
from concurrent.futures import Future
from typing import Any, cast

from .threads import in_real_thread, new_lock, under_gevent

#: How soon a greenlet tries a lock again that it found taken.
AGAIN_SECONDS = 0.001


class _GreenLock:
    """A lock of the system. A greenlet never waits in it: another greenlet of its thread may hold it."""

    def __init__(self) -> None:
        self._lock = new_lock()
        self.release, self.locked = self._lock.release, self._lock.locked

    def acquire(self, blocking: bool = True, timeout: float = -1) -> bool:
        if not blocking or in_real_thread():
            return self._lock.acquire(blocking, timeout)
        begun = time.monotonic()
        while not self._lock.acquire(blocking=False):
            if 0 <= timeout <= time.monotonic() - begun:
                return False
            time.sleep(AGAIN_SECONDS)  # gevent's
        return True

    __enter__ = acquire

    def __exit__(self, *_: object) -> None:
        self.release()


def shared_lock() -> threading.Lock:
    """As `threading.Lock()`."""
    return cast("threading.Lock", _GreenLock()) if under_gevent() else threading.Lock()


def shared_future() -> Future[Any]:
    """As `concurrent.futures.Future()`."""
    future: Future[Any] = Future()
    if under_gevent():
        future._condition = threading.Condition(shared_lock())
    return future
