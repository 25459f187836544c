"""WSGI middleware that makes a request which would conflict take its turn before its first attempt."""

from __future__ import annotations

import os
import re
import time
from collections.abc import Iterable, Mapping
from typing import NamedTuple
from wsgiref.types import StartResponse, WSGIApplication, WSGIEnvironment

from raftstorage.proto.util.threads import shared_lock

from .cluster import Cluster
from .storage.commit.reservations import Attempt, Objects, observe_request

#: A kind of request reserves for this long after one of its requests has conflicted or queued.
CONTENTION_SECONDS = 10.0
#: A request that has waited this long for a reservation has queued.
MIN_QUEUED_SECONDS = 0.05
#: The number of kinds that are remembered, and the length of the view name that distinguishes them.
MAX_KINDS, MAX_VIEW_CHARS = 64, 100
#: Requests with these methods never reserve before their first attempt.
SAFE_METHODS = frozenset({"GET", "HEAD", "OPTIONS", "TRACE", "PROPFIND"})

_VIEW = re.compile(r"/((?:@|\+\+add\+\+)[^/]*)")

#: A request's method and view name.
Kind = tuple[str, str]


class _Contention(NamedTuple):
    """The objects that requests of one kind could not merge, and still write. Only process `pid` can use them."""

    objects: Mapping[Cluster, Objects]
    attempt_seconds: float
    expires_at: float
    pid: int


def _intersect(ours: Mapping[Cluster, Objects], theirs: Mapping[Cluster, Objects]) -> dict[Cluster, Objects]:
    """Return the objects that both sides write, without the databases that have none."""
    common = {
        cluster: {oid: True for oid, is_written in objects.items() if is_written and theirs[cluster].get(oid)}
        for cluster, objects in ours.items()
        if cluster in theirs
    }
    return {cluster: objects for cluster, objects in common.items() if objects}


class _ContentionTable:
    """The kinds of request that have recently conflicted or queued. Thread-safe."""

    def __init__(self) -> None:
        self._lock = shared_lock()
        self._kinds: dict[Kind, _Contention] = {}  # in the order of their expiry

    def find(self, kind: Kind) -> _Contention | None:
        known = self._kinds.get(kind)
        is_valid = known is not None and time.monotonic() < known.expires_at and known.pid == os.getpid()
        return known if is_valid else None

    def record_conflict(
        self, kind: Kind, cluster: Cluster, objects: Objects, conflict_oid: bytes, attempt_seconds: float
    ) -> None:
        """Add the object that could not be merged, if the attempt wrote it.

        Reserving the attempt's other `objects` would make requests queue whose changes can be merged.
        """
        with self._lock:
            earlier = {} if (known := self.find(kind)) is None else known.objects
            unmerged = {**earlier, cluster: {conflict_oid: True, **earlier.get(cluster, {})}}
            self._renew(kind, _intersect(unmerged, {**earlier, cluster: objects}), attempt_seconds)

    def record_queueing(self, kind: Kind) -> None:
        with self._lock:
            if (known := self.find(kind)) is not None:
                self._renew(kind, known.objects, known.attempt_seconds)

    def record_outcome(self, kind: Kind, committed: Mapping[Cluster, Objects]) -> None:
        """Keep only the objects that a request has written, so that requests never queue without a reason."""
        with self._lock:
            if (known := self.find(kind)) is not None and (common := _intersect(known.objects, committed)):
                self._kinds[kind] = known._replace(objects=common)
            else:
                self._kinds.pop(kind, None)

    def _renew(self, kind: Kind, objects: Mapping[Cluster, Objects], attempt_seconds: float) -> None:
        self._kinds.pop(kind, None)
        if objects:
            expires_at = time.monotonic() + CONTENTION_SECONDS
            self._kinds[kind] = _Contention(objects, attempt_seconds, expires_at, os.getpid())
        if len(self._kinds) > MAX_KINDS:
            del self._kinds[next(iter(self._kinds))]


class _Request:
    """Passes on what the storages report about one request. Implements `RequestObserver`."""

    def __init__(self, table: _ContentionTable, kind: Kind) -> None:
        self._table = table
        self._kind = kind
        self._has_lost = False
        self._committed: dict[Cluster, Objects] = {}

    def on_conflict(self, cluster: Cluster, objects: Objects, conflict_oid: bytes, attempt_seconds: float) -> None:
        self._has_lost = True
        self._table.record_conflict(self._kind, cluster, objects, conflict_oid, attempt_seconds)

    def on_wait(self, seconds: float) -> None:
        if seconds >= MIN_QUEUED_SECONDS:
            self._table.record_queueing(self._kind)

    def on_commit(self, cluster: Cluster, objects: Objects) -> None:
        self._committed.setdefault(cluster, objects)  # only a request's first transaction has the reservation

    def end(self) -> None:
        if self._committed or not self._has_lost:
            self._table.record_outcome(self._kind, self._committed)


class ReservationMiddleware:
    """WSGI middleware that saves the first attempt of requests that would conflict.

    A request reserves objects before its first attempt if requests with the same method and view have conflicted
    or queued in this process within the last ten seconds. It reserves only objects that they could not merge, and
    that all of them have written since. GET requests never reserve early. The Paste filter, for `zope.ini`, is
    `egg:raftstorage#reservations`.

    Args:
        application: The WSGI application. It must run its transactions, and their retries, before it returns.
    """

    def __init__(self, application: WSGIApplication) -> None:
        self._application = application
        self._table = _ContentionTable()

    def __call__(self, environ: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
        if (method := environ.get("REQUEST_METHOD", "GET").upper()) in SAFE_METHODS:
            with observe_request(None, None):
                return self._application(environ, start_response)
        view = _VIEW.search(environ.get("PATH_INFO", ""))
        kind = method[:MAX_VIEW_CHARS], "" if view is None else view[1][:MAX_VIEW_CHARS]
        known, request = self._table.find(kind), _Request(self._table, kind)
        # The duration of another request sizes the hold, but does not show that this request is slow too.
        expected = None if known is None else Attempt(known.objects, longest_seconds=known.attempt_seconds)
        try:
            with observe_request(request, expected):
                return self._application(environ, start_response)
        finally:
            request.end()


def make_filter(application: WSGIApplication, global_conf: Mapping[str, str], **options: str) -> WSGIApplication:
    """Wrap `application` in `ReservationMiddleware`. This is the entry point of the Paste filter."""
    if options:
        raise ValueError(f"raftstorage#reservations has no options: remove {', '.join(sorted(options))}")
    return ReservationMiddleware(application)
