"""Keeps one thread of a process free for readers while a slow transaction holds a reservation.

A thread that waits for a reservation serves no other request. The size of the application's thread pool is
unknown, so the threads that have recently used a storage stand for it. If there are several and all of them wait,
one of them stops waiting as soon as the leader reports that a single holder has stalled the queue.
"""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from weakref import ref

#: A holder has stalled the queue once it has held its objects for this long. With the rest of the request that
#: stops waiting, a reader then waits for about a second.
STALL_SECONDS = 0.8
#: The queue of the preferred thread may not be stalled. Another thread stops waiting this much later.
HANDOVER_SECONDS = 0.25
#: A thread counts as part of the pool for this long after it has used a storage.
RECENT_USE_SECONDS = 10.0

# Both dictionaries are only changed and copied in single operations, so they need no lock.
_last_use: dict[ref[threading.Thread], float] = {}
_ranks: dict[threading.Thread, tuple[float, ...]] = {}  # of the waiting threads
_state = threading.local()  # `blocked_since`: from when this thread has seen the whole pool wait
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_last_use.clear)
    os.register_at_fork(after_in_child=_ranks.clear)


def record_use() -> None:
    """Record that the current thread uses a storage."""
    _last_use[ref(threading.current_thread(), _forget)] = time.monotonic()  # the thread's first key is kept


def _forget(key: ref[threading.Thread], last_use: dict[ref[threading.Thread], float] = _last_use) -> None:
    last_use.pop(key, None)  # at exit, the module's variables may already be gone


def _list_pool() -> set[threading.Thread]:
    since = time.monotonic() - RECENT_USE_SECONDS
    recent = (key() for key, used_at in _last_use.copy().items() if used_at >= since)
    return {*(each for each in recent if each is not None and each.is_alive()), *_ranks.copy()}


@contextmanager
def waiting(*, for_vote: bool, lost_attempts: int) -> Iterator[None]:
    """Mark the current thread as waiting for a reservation.

    The first to stop waiting is a vote, which frees its thread soonest. Next is the transaction with the most
    attempts left, and then the latest arrival, so that the others keep their order.
    """
    thread = threading.current_thread()
    try:
        _state.blocked_since = None
        _ranks[thread] = for_vote, -lost_attempts, time.monotonic()
        yield
    finally:
        _ranks.pop(thread, None)


def has_several_threads() -> bool:
    return len(_list_pool()) > 1


def must_stop_waiting(is_backing_off: Callable[[threading.Thread], bool]) -> bool:
    """Return whether the current thread, whose queue is stalled, must stop waiting to serve other requests.

    `is_backing_off` says whether a thread is in a long sleep before its retry, in which it serves nobody either.
    """
    pool, ranks = _list_pool(), _ranks.copy()
    if len(pool) < 2 or not all(each in ranks or is_backing_off(each) for each in pool):
        _state.blocked_since = None
        return False
    now, preferred = time.monotonic(), max(ranks, key=ranks.__getitem__)
    since: float = _state.blocked_since or now
    _state.blocked_since = since
    if preferred is not threading.current_thread() and now - since < HANDOVER_SECONDS:
        return False
    return _ranks.pop(threading.current_thread(), None) is not None  # the other threads must now keep waiting
