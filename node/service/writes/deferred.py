"""Queues requests until the leader has applied the entries on which they may depend.

A new leader defers requests until it has applied all entries of earlier terms. Any leader defers a vote or commit
until it has applied the last transaction that the client has seen.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

from raftstorage.node.raft.types import Role
from raftstorage.node.replica.admission import Amount
from raftstorage.node.replica.budgets import Budget, Share
from raftstorage.node.replica.database import DatabaseDriver
from raftstorage.node.service.responses import Responder
from raftstorage.node.service.session import ClientSession, now
from raftstorage.node.transactions.coordinator import Coordinator
from raftstorage.node.transactions.errors import failure_event
from raftstorage.proto import storage_pb2 as pb

#: How long a request waits for the leader to apply committed entries.
DEFER_TIMEOUT_SECONDS = 1.0
#: Maximum total size of the deferred requests.
MAX_DEFERRED_BYTES = 64 << 20


class DeferredRequests:
    """FIFO queue of requests that wait for the leader to apply committed entries. Use it from the event loop.

    `handle` is called with each request that no longer has to wait. The queues of all databases share `bound`
    through `budget`.
    """

    def __init__(
        self,
        bound: Amount,
        driver: DatabaseDriver,
        coordinator: Coordinator,
        handle: Callable[[Responder], object],
        budget: Budget | None = None,
    ) -> None:
        self.bound = bound
        self._driver = driver
        self._coordinator = coordinator
        self._handle = handle
        self._lane = driver.engine.state.time_budget.writes
        #: The waiting requests, each with its deadline.
        self.queue: deque[tuple[float, Responder]] = deque()
        self._usage = Share(budget)
        self._slice_scheduled = False

    def is_ahead(self, responder: Responder) -> bool:
        """Return whether a Vote or Commit may be based on a transaction that this leader has yet to apply.

        Followers can apply an entry first, for example during the leader's checkpoint. The check of the client's
        history would take that for a rollback.
        """
        driver = self._driver
        return (
            responder.call in ("vote", "commit")
            and driver.engine.state.last_tid
            < responder.request.last_seen.tid
            <= self._coordinator.last_assigned_tid
            and driver.applied_index < driver.node.commit_index
        )

    def add(self, responder: Responder) -> None:
        if self._usage.reaches(self.bound):
            responder(failure_event(pb.BUSY, "too many requests are waiting for the leader to become ready"))
        else:
            self.queue.append((now() + DEFER_TIMEOUT_SECONDS, responder))
            self._usage.add(responder.size)
            if self._driver.is_ready_leader and len(self.queue) == 1:
                self._schedule_slice()

    def tick(self, now: float) -> None:
        """Fail the deferred requests that have timed out.

        If the leader is already ready, a timeout means that the leader is overloaded.
        """
        while self.queue and self.queue[0][0] <= now:
            late = self._take()
            if self._driver.is_ready_leader and late.kind.writes:
                late(failure_event(pb.BUSY, "the leader is overloaded; try again"))
                self._schedule_slice()  # the next request may have waited only for its turn
            elif self._driver.is_ready_leader:
                self._handle(late)
            else:
                late.respond_not_leader()

    def serve(self) -> None:
        """Handle the queued requests, once the leader is ready or has stepped down.

        Requests that do not fit into one time slice are handled later. New requests queue behind them until then.
        """
        if self.queue and self._lane.is_open:
            self._lane.run(self._serve_slice)
        else:
            self._schedule_slice()

    def _serve_slice(self) -> None:
        driver = self._driver
        while self.queue and (driver.is_ready_leader or driver.role is not Role.LEADER):
            if driver.is_ready_leader and self.is_ahead(self.queue[0][1]):
                driver.call_after_apply(self._schedule_slice)
                return
            self._handle(self._take())
            if driver.engine.state.time_budget.is_spent():
                self._schedule_slice()
                return

    def on_session_closed(self, session: ClientSession) -> None:
        """Drop the queued requests of a closed session."""
        queue, self.queue = self.queue, deque()
        self._usage.clear()
        for deadline, responder in queue:
            if responder.session is not session:
                self.queue.append((deadline, responder))
                self._usage.add(responder.size)

    def _take(self) -> Responder:
        responder = self.queue.popleft()[1]
        self._usage.remove(responder.size)
        return responder

    def _schedule_slice(self) -> None:
        if self.queue and not self._slice_scheduled:
            self._slice_scheduled = True
            self._lane.defer(self._run_slice)

    def _run_slice(self) -> None:
        self._slice_scheduled = False
        self.serve()
