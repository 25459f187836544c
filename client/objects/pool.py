"""The pool of a database's connections."""

from __future__ import annotations

import threading
from bisect import insort
from collections.abc import Callable
from contextlib import ExitStack
from weakref import WeakSet

from raftstorage.client.objects.connection import Connection


class ConnectionPool:
    """A thread-safe pool of a database's connections. Idle connections keep their object caches.

    At most `size` idle connections are kept. The connection with the fewest loaded objects is evicted first.
    """

    def __init__(self, size: int) -> None:
        self._size = size
        self._lock = threading.Lock()
        self._idle: list[Connection] = []  # sorted by the number of loaded objects
        self._all: WeakSet[Connection] = WeakSet()

    def acquire(self, make: Callable[[], Connection], *, single_database: bool = False) -> Connection:
        """Return the idle connection with the most loaded objects, or a new connection from `make`.

        With `single_database`, idle connections that have secondary connections are skipped.
        """
        with self._lock:
            candidates = [each for each in self._idle if not single_database or len(each.connections) == 1]
            if candidates:
                self._idle.remove(candidates[-1])
                return candidates[-1]
        return self.track(make())

    def track(self, connection: Connection) -> Connection:
        """Register a new connection, so that it is closed together with the pool, and return it."""
        with self._lock:
            self._all.add(connection)
        return connection

    def release(self, connection: Connection) -> None:
        with self._lock:
            is_linked_to_closed = len(connection.connections) > 1 and _has_closed_database(connection)
            if not (connection.is_historical or connection.keeps_objects or is_linked_to_closed):
                insort(self._idle, connection, key=lambda each: each.cache.cache_non_ghost_count)
                if len(self._idle) <= self._size:
                    return
                connection = self._idle.pop(0)
        connection.release()

    def all_connections(self) -> list[Connection]:
        return list(self._all)

    def discard_linked_to(self, database_name: str) -> None:
        """Discard the idle connections whose objects may refer to the named database, which has been closed."""
        with self._lock:
            gone = [each for each in self._idle if database_name in each.connections]
            self._idle = [each for each in self._idle if each not in gone]
        for each in gone:
            each.release()

    def close(self) -> None:
        """Close all connections, including those in use.

        A connection that another thread is committing is left alone, so that its commit stays atomic.
        """
        with self._lock:
            self._size = 0
            connections, idle, self._idle = self.all_connections(), self._idle, []
        with ExitStack() as cleanup:  # an abort runs the application's other data managers, which may raise
            for each in reversed(connections):
                cleanup.callback(_close_unless_committing, each)
            for each in idle:
                cleanup.callback(each.release)


def _has_closed_database(connection: Connection) -> bool:
    """Return whether a linked database was closed while another thread had changes in the connection."""
    return any(each.db()._closed for each in connection.connections.values())


def _close_unless_committing(connection: Connection) -> None:
    if not connection.is_committing:
        connection.force_close()
