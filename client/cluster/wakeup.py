"""A way to wake a waiting thread that survives an asynchronous exception."""

from __future__ import annotations

import threading
from contextlib import suppress

#: Threads that wait for the same event are woken this many at a time. A thread that waits for the GIL wakes up 200
#: times per second, so waking all would make the cost of a commit grow with the number of threads.
MAX_WOKEN_THREADS = 4


class Wakeup:
    """An auto-resetting event for one waiting thread.

    `threading.Event` is not used because an asynchronous exception in its `set` can leave its lock held.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._lock.acquire()

    def set(self) -> None:
        if self._lock.locked():
            with suppress(RuntimeError):  # another thread has just set it
                self._lock.release()

    def wait(self, timeout: float = -1) -> None:
        self._lock.acquire(timeout=timeout)
