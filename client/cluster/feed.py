"""Delivers invalidations from the replicas' streams to the storage's user, in tid order.

The loop accepts them, and other threads deliver them: they call `sink(tid, oids)`, then move `last` to that tid,
both under `lock`. So all invalidations up to `last` are delivered for every thread that has the lock. A thread
that finishes a transaction holds back the invalidation of that transaction until it has called its callback.
"""

from __future__ import annotations

import enum
import logging
import threading
from collections import deque
from collections.abc import Callable, Collection, Sequence

from raftstorage.proto.system.threads import leave_signals, under_gevent
from raftstorage.proto.tids import Z64

from ..flows.cluster_errors import ClientDisconnected, DeliveryFailed, SetBack

log = logging.getLogger(__name__)

#: Attempts to deliver an invalidation. Mostly an exception from outside has hit the thread (Ctrl-C, a request's
#: time limit), and a second delivery does no harm.
TRIES = 5
#: Where the delivering thread is one of gevent's greenlets, it looks so often by itself: the loop may not wake it.
LOOK_SECONDS = 1.0
Sink = Callable[[bytes, Sequence[bytes]], None]


class Break(enum.Enum):
    """Stands in the queue in place of a transaction's oids."""

    MISSED = "some changes after this tid are not delivered"
    SET_BACK = "the nodes were set back to this tid, and later changes that were delivered are void"


class Feed:
    """`accept`, `miss` and `set_back` are for the loop's thread, all other methods for other threads."""

    def __init__(self) -> None:
        self.lock = threading.RLock()
        self.accepted = Z64
        self.last = Z64
        #: How often the nodes were set back to a copy: as accepted, and as delivered.
        self.accepted_era = self.era = 0
        #: How often a node has said that it holds changes back until it is asked.
        self.gatherings = 0
        self.sink: Sink | None = None
        #: Called for every change before the sink, and for this client's own transactions, which the sink does not
        #: get.
        self.on_change: Sink = lambda tid, oids: None
        #: Called in place of changes that cannot be delivered: any object may have changed.
        self.on_missed: Callable[[], object] = lambda: None
        #: Called when the nodes were set back to a tid: all that was delivered after it is void.
        self.on_set_back: Callable[[bytes], object] = lambda tid: None
        self._queue: deque[tuple[bytes, Sequence[bytes] | Break]] = deque()
        self._moved = threading.Condition(self.lock)
        self._waiters = 0  # threads that wait for `_moved`
        self._wake = threading.Event()
        self.held: Collection[bytes] | None = None  # oids, from `hold` on until `release`
        self._held_tid: bytes | None = None
        self._own = Z64, 0  # the newest that `committed` took, and its era
        self._answered = Z64, 0  # likewise, that it was told of
        # After a set-back: of the tids in (first, second], those that have not come anew are gone.
        self._void = Z64, Z64
        self._anew: set[bytes] = set()
        self._failures = 0  # in a row
        self._error: BaseException | None = None
        self._closed = False
        self._thread: threading.Thread | None = None

    def start(self, tid: bytes, name: str) -> None:
        """Starts to deliver, with the changes after `tid`."""
        self.last = tid
        self._thread = threading.Thread(target=self._run, name=f"{name}-invalidations", daemon=True)
        self._thread.start()

    def accept(self, tid: bytes, oids: Sequence[bytes]) -> None:
        """Takes a change from any stream. One that another stream has brought before is ignored."""
        if tid > self.accepted:
            if tid <= self._void[1]:
                self._anew.add(tid)
            self._queue.append((tid, oids))
            self.accepted = tid
            if self._waiters or not self._held(tid, oids):  # `finish` may wait for its own
                self._wake.set()

    @property
    def newest(self) -> bytes:
        """No change up to this tid is missing: streams have brought them, or they are this client's own, and its
        cache was told of them."""
        return self.last if self.last > self.accepted and self.era == self.accepted_era else self.accepted

    def committed(self, tid: bytes, previous: bytes, era: int) -> None:
        """What is held was committed as `tid`, right behind `previous`. With nothing missing up to there, `finish`
        waits for no stream. `era`: `accepted_era` when it was sent."""
        self._answered = tid, era
        if tid <= self._void[1] and era == self.accepted_era:
            self._anew.add(tid)
        if self.newest >= previous:
            self._own = tid, era

    def miss(self) -> None:
        """The stream lacks changes that a pack has removed."""
        self._queue.append((self.accepted, Break.MISSED))
        self._wake.set()

    def set_back(self, tid: bytes) -> None:
        """The nodes were set back to `tid`: changes go on from there."""
        self._queue.append((tid, Break.SET_BACK))
        self._void, self._anew = (tid, max(self.newest, self._void[1])), set()
        self.accepted_era += 1
        self.accepted = tid
        self._wake.set()

    def is_void(self, tid: bytes) -> bool:
        """Whether a snapshot as of that tid may have shown what is gone since a set-back."""
        kept, gone = self._void
        return kept < tid <= gone and tid not in self._anew

    def last_transaction(self) -> bytes:
        """Delivers what has arrived: the newest tid whose invalidations are delivered."""
        with self.lock:
            self._pump()
            return self.last

    def wait_for(self, tid: bytes, timeout: float) -> None:
        """Waits until all changes up to `tid` are delivered. ClientDisconnected after `timeout` seconds."""
        with self.lock:
            self._pump()
            if not self._wait(lambda: self.last >= tid, timeout) or self.last < tid:
                raise ClientDisconnected("the changes up to a known transaction did not arrive in time")

    def hold(self, oids: Collection[bytes]) -> None:
        """Holds back the invalidation of a transaction that is being finished, until `finish`. It is recognized by
        its `oids`, since its tid is not known yet; they must be quick to look up. Other invalidations are
        delivered."""
        with self.lock:
            self.held = oids

    def release(self) -> None:
        """Holds nothing back any more. Called alone when the transaction failed, or its outcome is unknown."""
        with self.lock:
            self.held = self._held_tid = None
            if self._queue:  # `accept` has not woken the delivering thread for what was held back
                self._wake.set()

    def finish(self, tid: bytes, callback: Callable[[bytes], object], timeout: float) -> None:
        """The transaction was committed as `tid`: delivers all earlier changes, calls `callback(tid)`, moves
        `last`.

        No other thread sees `tid` before the callback returns. ClientDisconnected: the earlier changes did not
        arrive in `timeout` seconds; the callback was called nevertheless, since the transaction is committed.
        SetBack: the nodes that have committed it were left since, and the callback was not called.
        """
        try:
            with self.lock:
                own, self._held_tid = self.held, tid
                # Before the pump: the loop may accept an earlier change behind it, which the sink would never get.
                arrived = self.accepted >= tid or self._own == (tid, self.accepted_era)
                if self._error is not None or len(self._queue) != 1 or self._queue[0][0] != tid:
                    self._pump()
                if not arrived:
                    self.held = None
                    arrived = self._wait(lambda: self.accepted >= tid or self._was_left(tid), timeout)
                    self._pump()
                if self.accepted_era and self._was_left(tid):
                    raise SetBack("the changes before it did not arrive: its nodes were set back, or left")
                callback(tid)
                if not arrived:
                    raise ClientDisconnected("committed, but the changes before it did not arrive in time")
                while self._queue and self._queue[0][0] <= tid:
                    changed, oids = self._queue[0]
                    if isinstance(oids, Break):
                        self._broken(changed, oids)
                    else:
                        self.on_change(changed, oids)
                        if changed == tid:
                            own = None
                        self.last = max(self.last, changed)
                    self._queue.popleft()  # only now: after an exception it is delivered again
                if own is not None and tid > self.last:  # no stream has brought it yet
                    self.on_change(tid, tuple(own))
                if not self._closed:
                    self.last = max(self.last, tid)
                if self._waiters:
                    self._moved.notify_all()
        finally:
            self.release()

    def _was_left(self, tid: bytes) -> bool:
        """Whether the nodes that have answered with `tid` were set back to before it since, or left."""
        answered, era = self._answered
        return answered == tid > self._void[0] and era != self.accepted_era

    def close(self) -> None:
        """Stops delivering, and wakes all waiting threads."""
        with self.lock:
            self._closed = True
            self.sink = None
            self._queue.clear()
            self._moved.notify_all()
        self._wake.set()

    def _wait(self, condition: Callable[[], bool], timeout: float) -> bool:
        """Waits, under the lock, for `condition` or `close`. False: neither came in time."""
        self._waiters += 1
        try:
            return self._moved.wait_for(lambda: condition() or self._closed, timeout)
        finally:
            self._waiters -= 1

    def _held(self, tid: bytes, oids: Sequence[bytes]) -> bool:
        own_tid, own_oids = self._held_tid, self.held  # the loop looks without the lock
        if own_tid is not None:
            return tid >= own_tid
        return own_oids is not None and len(own_oids) == len(oids) and all(map(own_oids.__contains__, oids))

    def _pump(self) -> None:
        if self._error is not None:
            raise DeliveryFailed("an invalidation could not be delivered; reopen the storage") from self._error
        moved = False
        while self._queue and not self._closed:
            tid, oids = self._queue[0]
            if not isinstance(oids, Break) and self._held(tid, oids):
                break
            try:
                if isinstance(oids, Break):
                    self._broken(tid, oids)
                elif tid > self.last:
                    self.on_change(tid, oids)
                    if self.sink is not None:
                        self.sink(tid, oids)
            except BaseException as error:
                self._failures += 1
                if self._failures >= TRIES:
                    self._error = error
                self._wake.set()
                raise
            self._failures = 0
            self.last = max(self.last, tid)
            self._queue.popleft()  # only now: after an exception nothing else would move `last`
            moved = True
        if self._waiters and (moved or self._held_tid is not None):
            self._moved.notify_all()

    def _broken(self, tid: bytes, how: Break) -> None:
        if how is Break.MISSED:
            self.on_missed()
        else:
            self.on_set_back(tid)
            self.era += 1
            self.last = tid

    def _run(self) -> None:
        leave_signals()
        look = LOOK_SECONDS if under_gevent() else None
        while not self._closed:
            self._wake.wait(look)
            self._wake.clear()
            try:
                with self.lock:
                    self._pump()
            except BaseException:
                log.exception("an invalidation could not be delivered")
                if self._error is not None:  # every later call raises DeliveryFailed
                    return
