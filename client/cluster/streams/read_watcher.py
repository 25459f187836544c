"""Runs the timer and the pings of `routing/lateness.py`, and notifies the reads that wait for a late replica."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Collection, Mapping

from raftstorage.client.cluster.streams.runner import FlowRunner
from raftstorage.client.cluster.streams.session import Connection
from raftstorage.client.routing.balancer import Replica, ReplicaTable
from raftstorage.client.routing.lateness import TICK_SECONDS, LatenessMonitor
from raftstorage.client.routing.retry import Send, Signal
from raftstorage.proto import storage_pb2 as pb

log = logging.getLogger(__name__)

#: The minimum interval between two log lines about one late replica.
LATE_LOG_INTERVAL_SECONDS = 60.0


class ReadWatcher:
    """Watches the reads of the running flows, `runners`. Call it on the event loop.

    The timer runs only while a read or a ping is in flight, so an idle client does no work. `count_late` gets
    the address of each replica that becomes late.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        table: ReplicaTable,
        connections: Mapping[str, Connection],
        runners: Collection[FlowRunner],
        count_late: Callable[[str], None],
    ) -> None:
        self._loop, self._table, self._connections, self._runners = loop, table, connections, runners
        self._monitor = LatenessMonitor(table, loop.time, self._ping, self._report_late)
        self._count_late = count_late
        self._logged_at: dict[str, float] = {}  # by address: when the replica was last logged as late
        self._timer: asyncio.TimerHandle | None = None
        self._reads: dict[FlowRunner, Send] = {}  # each flow's latest read at the previous tick
        self.recheck, self.forget = self._monitor.recheck, self._monitor.forget
        table.report_timeout = lambda replica: loop.call_soon_threadsafe(self._monitor.record_timeout, replica)

    def start_timer(self) -> None:
        """Call this when a read is sent. A single replica is not watched, because its reads cannot move."""
        if self._timer is None and len(self._connections) > 1:
            self._timer = self._loop.call_later(TICK_SECONDS, self._tick)

    def _tick(self) -> None:
        self._timer, previous = None, self._reads
        self._reads = {runner: runner.latest_read for runner in self._runners if runner.latest_read is not None}
        waiting = {runner: send.address for runner, send in self._reads.items() if previous.get(runner) is send}
        self._monitor.tick(set(waiting.values()))
        for runner, address in waiting.items():
            if (replica := self._table.replicas.get(address)) is not None and replica.is_late:
                runner.resume(Signal.REPLICA_LATE)
        if self._reads or self._monitor.is_measuring:
            self.start_timer()

    def _report_late(self, replica: Replica) -> None:
        address, now = replica.address, self._loop.time()
        self._count_late(address)
        if address not in self._logged_at or now - self._logged_at[address] >= LATE_LOG_INTERVAL_SECONDS:
            self._logged_at[address] = now
            log.info("the node at %s answers much later than another node, so reads avoid it for now", address)

    def _ping(self, replica: Replica) -> None:
        def on_answer(response: pb.Event | None) -> None:
            if response is not None:
                self._monitor.record_answer(replica)

        if (connection := self._connections.get(replica.address)) is not None:
            connection.ping(on_answer)
            self.start_timer()
