"""Read barriers: a node's last tid, once it is certain to include every acknowledged commit."""

from __future__ import annotations

import asyncio
import logging

from raftstorage.node.replica.admission import Amount
from raftstorage.node.replica.budgets import Budget, Share
from raftstorage.node.replica.database import DatabaseDriver
from raftstorage.node.replica.driver import LeadershipLost
from raftstorage.node.rpc.auth import Caller
from raftstorage.node.service.database_names import readable_rows
from raftstorage.node.service.invalidations import InvalidationLog
from raftstorage.node.service.responses import Responder
from raftstorage.node.service.session import ClientSession
from raftstorage.node.transactions.errors import failure_event
from raftstorage.proto import storage_pb2 as pb

log = logging.getLogger(__name__)

#: Maximum number of pending read barriers, in total and per session.
MAX_BARRIERS = 10_000
MAX_BARRIERS_PER_SESSION = 512
#: Approximate memory used by one pending read barrier.
BARRIER_BYTES = 4096


class ReadBarriers:
    """Handles ReadBarrier requests. Use it from the event loop.

    A request that needs ReadIndex runs in its own task, and the number of such requests is limited. All databases
    of a node are in one log, so a barrier that is valid for one of them is valid for all.

    `sessions` has the sessions of all databases by name, each with the `ReadBarriers` of its database.
    """

    bound = Amount(MAX_BARRIERS, MAX_BARRIERS * BARRIER_BYTES)

    def __init__(
        self, driver: DatabaseDriver, invalidations: InvalidationLog, sessions: NamedSessions, budget: Budget
    ) -> None:
        self._invalidations = invalidations
        self._sessions = sessions
        self._driver = driver
        self._usage = Share(budget)

    def try_respond(self, session: ClientSession, request: pb.ReadBarrier) -> pb.Event | None:
        """Return the response to a valid request, or None if the request has to wait."""
        node = self._driver.node
        if request.term_only:
            return self._report_term()
        if request.witnesses and node.can_read_with_witnesses(request.witnesses):
            return self._report_last_tid(session, request, self._report_term())
        if request.local:
            is_ready = not node.apply_batching.has_delayed_entries
        else:
            is_ready = node.can_read_with_witnesses(())  # a sole voter needs no witness
        return self._report_last_tid(session, request, pb.Event()) if is_ready else None

    def handle(self, request: pb.ReadBarrier, responder: Responder) -> None:
        session = responder.session
        if (event := self.try_respond(session, request)) is not None:
            responder(event)
            return
        if self._usage.charged.items >= MAX_BARRIERS or len(session.tasks) >= MAX_BARRIERS_PER_SESSION:
            counts = f"{len(session.tasks)} in this session, {self._usage.items} in total"
            responder(failure_event(pb.BUSY, f"too many read barriers are pending: {counts}"))
            return
        self._usage.add(BARRIER_BYTES)
        task = asyncio.create_task(self._wait(responder))
        session.tasks.add(task)
        task.add_done_callback(session.tasks.discard)
        task.add_done_callback(lambda task: self._usage.remove(BARRIER_BYTES))

    async def _wait(self, responder: Responder) -> None:
        """Respond after ReadIndex. A local barrier only waits for the entries that this node has delayed."""
        try:
            if responder.request.local:
                await self._driver.node.apply_delayed_entries()
            else:
                await self._driver.read_barrier()
        except LeadershipLost as error:
            responder(failure_event(pb.NOT_LEADER, str(error)))
        except TimeoutError:
            responder(failure_event(pb.BUSY, "timed out waiting for the leader to confirm the read; try again"))
        except Exception:
            log.exception("a read barrier failed")
            responder(failure_event(pb.INTERNAL, "internal error while handling this request; see the node's log"))
        else:
            responder(self._report_last_tid(responder.session, responder.request, pb.Event()))

    def _report_term(self) -> pb.Event:
        """Return a ReadPoint with this node's term and leader, and its timeline: terms repeat after a rollback."""
        node, event = self._driver.node, pb.Event()
        event.read_point.node_id, leader = node.node_id, event.read_point.leader
        leader.term, leader.node_id, leader.timeline_id = (
            node.term,
            node.leader,
            node.committed_membership.timeline_id,
        )
        return event

    def _report_last_tid(self, session: ClientSession, request: pb.ReadBarrier, event: pb.Event) -> pb.Event:
        """Return `event` with this node's last tid. The client then expects its invalidations without delay."""
        if request.needs_primary and not self._is_primary():
            message = "this site is not the primary, and may lack commits. Promote a site, or reach the primary"
            return failure_event(pb.BUSY, message)
        session.mark_active()
        session.defers_invalidations = False
        read_point = event.read_point
        read_point.last_tid = self._driver.engine.last_tid
        if request.with_position:
            read_point.position.CopyFrom(self._driver.engine.epochs.position.to_message())
            read_point.filled_to = self._driver.engine.filled_tid
        if request.all_databases:
            databases = self._driver.databases
            for row in readable_rows(databases.catalog, session.caller):
                read_point.databases[row.name] = databases.engines[row.number].last_tid
        for other in request.others:
            read_point.other_tids.append(self._cover(other, session.caller))
        return event

    def _is_primary(self) -> bool:
        role = self._driver.engine.site_role
        return not (role.is_fenced or role.replication_id)

    def _cover(self, other: pb.OtherDatabase, caller: Caller) -> bytes:
        """Return the last tid of another session's database, and send its invalidations. Else return b""."""
        if other.session not in self._sessions:
            return b""
        session, barriers = self._sessions[other.session]
        if session.caller != caller or not session.live or (other.needs_primary and not barriers._is_primary()):
            return b""
        session.mark_active()
        session.defers_invalidations = False
        last_tid = barriers._driver.engine.last_tid
        if last_tid > other.known_tid:
            barriers._invalidations.flush(session)
        return last_tid


NamedSessions = dict[str, tuple[ClientSession, ReadBarriers]]
