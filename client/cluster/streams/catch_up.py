"""Fetches the invalidations that a node is holding back, so that batching does not make a transaction start stale.

A node holds invalidations back for up to 50 ms in two cases, and the client knows of both beforehand:

- The node has notified the client that it is idle. The next ReadPoint on that node's session stream ends this.
- The client is committing, and has asked for the invalidations to come with the response
(`Finish.defers_invalidations`).

Catching up takes one round trip to one node, and needs no leader. It only affects how recent a snapshot is: each
session stream delivers every invalidation in order anyway.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Mapping

from raftstorage.client.cluster.loop import Result
from raftstorage.client.cluster.streams.session import Connection
from raftstorage.client.routing.balancer import ReplicaTable
from raftstorage.client.routing.retry import Call
from raftstorage.proto import storage_pb2 as pb

#: How long a transaction waits for the node. Later transactions do not wait until the node has responded.
CATCH_UP_TIMEOUT_SECONDS = 0.25
#: If a transaction begins during another thread's commit, commits do not defer invalidations for this long,
#: because the round trips of such transactions would cost more than deferring saves.
DEFERRAL_PAUSE_SECONDS = 10.0

_REQUEST = Call("read_barrier", pb.ReadBarrier(local=True))


class CatchUp:
    """Chooses the node to catch up with, and shares one request among threads. Call it on the event loop.

    Attributes:
        is_needed: Whether the node with the most recent state is batching. Any thread may read it.
        defer_after: Commits may defer invalidations after this time on the client's clock. Any thread may use it.
    """

    def __init__(
        self, table: ReplicaTable, connections: Mapping[str, Connection], loop: asyncio.AbstractEventLoop
    ) -> None:
        self.is_needed = False
        self.defer_after = -math.inf
        self._table = table
        self._connections = connections
        self._loop = loop
        self._requests: dict[Connection, _Request] = {}  # in flight

    def update(self) -> None:
        """Recompute `is_needed`. Call this when the leader, a connection or its `is_batching` changes."""
        source = self._choose_source()
        self.is_needed = source is not None and source.is_batching

    def start(self, result: Result[bool], *, is_deferred: bool = False) -> None:
        """Catch up. `result` gets True once the node's invalidations are queued, or False if the node fails.

        `is_deferred` says whether a commit with `Finish.defers_invalidations` is in flight.
        """
        source = self._choose_source()
        if source is None or not (source.is_batching or is_deferred):  # another thread may have just caught up
            result.set_result(source is not None)
            return
        # A request in flight can be shared, because the node stops holding invalidations back when it arrives.
        request = self._requests.get(source)
        if request is None:
            request = self._requests[source] = _Request(self._loop)
            source.send(_REQUEST, lambda event: self._requests.pop(source).complete(event))
        request.add(result)

    def _choose_source(self) -> Connection | None:
        """Return the connection to the leader, or else to the best follower. None if no replica is connected."""
        leader_id = self._table.leader_id
        return min(
            (each for each in self._connections.values() if each.replica.connected),
            key=lambda each: (each.replica.suspect, each.replica.node_id != leader_id, each.is_batching),
            default=None,
        )


class _Request:
    """The threads that wait for one response."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._results: list[Result[bool]] = []
        self._is_overdue = False
        self._timer = loop.call_later(CATCH_UP_TIMEOUT_SECONDS, self.complete, None)

    def add(self, result: Result[bool]) -> None:
        if self._is_overdue:
            result.set_result(False)
        else:
            self._results.append(result)

    def complete(self, event: pb.Event | None) -> None:
        """Wake the threads. `event` is the response, or None after a timeout or the loss of the stream."""
        self._timer.cancel()
        results, self._results, self._is_overdue = self._results, [], True
        for result in results:
            result.set_result(event is not None and event.HasField("read_point"))
