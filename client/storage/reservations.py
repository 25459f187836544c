"""Reserves the objects of a transaction that lost a conflict, so that its retry gets a turn.

The state belongs to a *contender*: a thread, or the asyncio task for which a worker thread runs. It spans all
storages of the process. A contender holds at most one reservation, and all its votes carry that reservation's
ticket, so it never waits for itself. A contender that has had no conflict has no state.
"""

from __future__ import annotations

import asyncio
import os
import threading
import time
from collections.abc import Mapping
from contextlib import suppress
from contextvars import ContextVar
from itertools import chain, islice
from typing import NamedTuple
from weakref import WeakKeyDictionary, ref

from raftstorage.client.errors import ClusterError
from raftstorage.client.routing.reservations import choose_hold_seconds, reserve_flow
from raftstorage.proto import LAST_TICKET, MAX_RESERVED_OIDS
from raftstorage.proto import storage_pb2 as pb

from ..cluster import Call, Cluster
from ..zodb import stack

#: A transaction that begins later than this after a conflict is not taken for its retry.
RETRY_WINDOW_SECONDS = 10.0
#: The longest wait for earlier reservations, unless the storage's `wait_timeout` is shorter.
MAX_WAIT_SECONDS = 30.0

#: The task for which the current worker thread runs a transaction.
current_task: ContextVar[object] = ContextVar("raftstorage_contender", default=None)

#: The objects to reserve in one database, most important first. The value is True if the object is written, and
#: False if it is only checked.
Objects = Mapping[bytes, bool]


class Reservation:
    """A position in the reservation queues of one or more databases.

    Args:
        objects: What to reserve in each database.
        attempt_seconds: The duration of the transaction's longest attempt so far.
    """

    def __init__(self, objects: Mapping[Cluster, Objects], attempt_seconds: float) -> None:
        self.objects = objects
        self.attempt_seconds = attempt_seconds
        #: The ticket that the leader issued, or 0.
        self.ticket = 0
        #: When the wait for the grant ended, in monotonic seconds.
        self.acquired_at = time.monotonic()
        self._contender: ref[object] | None = None
        self._hold_seconds = choose_hold_seconds(attempt_seconds)
        self._id = os.urandom(16)
        self._pid = os.getpid()

    @property
    def is_expired(self) -> bool:
        return time.monotonic() > self.acquired_at + self._hold_seconds

    def acquire(self, *, for_vote: bool = False) -> bool:
        """Wait for earlier reservations, and then for the invalidations of the objects' latest changes.

        Returns whether every database granted the reservation. Call `release` in either case.
        """
        clusters = sorted((each for each in self.objects if self.objects[each]), key=lambda each: each.cluster_id)
        deadline = time.monotonic() + min([MAX_WAIT_SECONDS, *(each.wait_timeout for each in clusters)])
        try:
            if len(clusters) > 1:  # join every queue first, so that later tickets cannot overtake in any database
                for cluster in clusters:
                    self._request(cluster, deadline, for_vote, queue_only=True)
            granted = [self._request(cluster, deadline, for_vote) for cluster in clusters]
        except BaseException:
            self.release()
            raise
        self.acquired_at = time.monotonic()
        return all(granted)

    def _request(self, cluster: Cluster, deadline: float, for_vote: bool, queue_only: bool = False) -> bool:
        objects = self.objects[cluster]
        request = pb.Reserve(
            id=self._id,
            written=[oid for oid, is_written in objects.items() if is_written],
            checked=[oid for oid, is_written in objects.items() if not is_written],
            ticket=self.ticket,
            hold_ms=int(self._hold_seconds * 1000),
            wait_ms=max(0, int((deadline - time.monotonic()) * 1000)),
            queue_only=queue_only,
            for_vote=for_vote,
        )
        with suppress(ClusterError):
            reserved = cluster.start(reserve_flow(cluster.context, request)).wait(None)[0].reserved
            if reserved.ticket:
                self.ticket = reserved.ticket
                cluster.invalidations.wait_for(reserved.last_tid, max(0.0, deadline - time.monotonic()))
                return True
        self._send_release(cluster)  # the leader may still grant the request
        return False

    def release(self) -> None:
        """End the reservation, without waiting for the leader. Any thread may call this, more than once."""
        clusters, self.objects = self.objects, {}
        self._unbind()
        for cluster in clusters:
            self._send_release(cluster)

    def bind_to_contender(self) -> None:
        """Make the current contender the holder, unless it holds another reservation.

        Call this again before the commit, which may run in another thread than the transaction's `begin`.
        """
        contender = _current_contender()
        if (held := _held.get(contender)) is None or held.is_expired:
            self._unbind()
            self._contender, _held[contender] = ref(contender), self

    def _unbind(self) -> None:
        contender = None if self._contender is None else self._contender()
        if contender is not None and _held.get(contender) is self:
            _held.pop(contender, None)

    def _send_release(self, cluster: Cluster) -> None:
        if self._pid == os.getpid() and not cluster.is_closed:
            cluster.notify("", Call("release", pb.Release(id=self._id)))


class _LostAttempt(NamedTuple):
    objects: Mapping[Cluster, Objects]
    attempt_seconds: float
    ended_at: float


#: By contender: the attempt whose retry has not begun yet, and the reservation of the retry that is running.
_lost: WeakKeyDictionary[object, _LostAttempt] = WeakKeyDictionary()
_held: WeakKeyDictionary[object, Reservation] = WeakKeyDictionary()
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_lost.clear)
    os.register_at_fork(after_in_child=_held.clear)


def _current_contender() -> object:
    return current_task.get() or threading.current_thread()


def holds_reservation(contender: object) -> bool:
    return contender in _held


def is_blocking_a_holder() -> bool:
    """Return whether this thread runs the event loop of a task that holds a reservation."""
    try:
        return any(map(holds_reservation, asyncio.all_tasks()))
    except RuntimeError:  # no event loop is running
        return False


def begin_commit() -> int:
    """Record that the contender is committing, and return the ticket for its votes.

    An earlier conflict is forgotten: if this is its retry, the retry has run without a `begin`.
    """
    if _lost:
        _lost.pop(_current_contender(), None)
    held = _held.get(_current_contender()) if _held else None
    return LAST_TICKET if held is None or held.is_expired or not held.ticket else held.ticket


def record_lost_attempt(cluster: Cluster, objects: Objects, began_at: float, ended_at: float) -> None:
    """Remember one database's objects of an attempt that ended in a conflict, with those of earlier attempts."""
    contender = _current_contender()
    if (held := _held.get(contender)) is not None:
        began_at = max(began_at, held.acquired_at)
    earlier = _lost.get(contender) or held or _LostAttempt({}, 0.0, 0.0)
    before = earlier.objects.get(cluster, {})
    merged = {oid: objects.get(oid, False) or before.get(oid, False) for oid in chain(objects, before)}
    _lost[contender] = _LostAttempt(
        {**earlier.objects, cluster: dict(islice(merged.items(), MAX_RESERVED_OIDS))},
        max(earlier.attempt_seconds, ended_at - began_at),
        time.monotonic(),
    )


def reserve_for_retry(cluster: Cluster) -> Reservation | None:
    """Reserve the objects of the contender's lost attempt, if it used `cluster`. Call this before the snapshot.

    The caller must release the returned reservation when the transaction ends.
    """
    if not _lost or (lost := _lost.get(contender := _current_contender())) is None:
        return None
    is_recent = time.monotonic() - lost.ended_at <= RETRY_WINDOW_SECONDS
    if is_recent and cluster not in lost.objects:
        return None
    _lost.pop(contender, None)
    outer = _held.get(contender)
    if not is_recent or (outer is not None and not outer.is_expired) or is_blocking_a_holder():
        return None
    reservation = Reservation(lost.objects, lost.attempt_seconds)
    reservation.acquire()
    reservation.bind_to_contender()
    return reservation


def reserve_for_zodb_retry(cluster: Cluster) -> None:
    """Like `reserve_for_retry`, if a ZODB connection is beginning a transaction.

    ZODB does not notify a storage when a transaction without changes ends. However, a connection calls
    `afterCompletion` on its own MVCC adapter, if the adapter has that method, at every commit, abort and close.
    """
    adapter = stack.find_syncing_adapter() if _lost and _current_contender() in _lost else None
    if adapter is None or hasattr(adapter, "afterCompletion"):
        return
    if (reservation := reserve_for_retry(cluster)) is not None:

        def tpc_begin(transaction: object) -> None:
            reservation.bind_to_contender()
            type(adapter).tpc_begin(adapter, transaction)

        def release() -> None:
            vars(adapter).pop("tpc_begin", None)
            vars(adapter).pop("afterCompletion", None)
            reservation.release()

        adapter.tpc_begin, adapter.afterCompletion = tpc_begin, release
