"""Checks that the work which commits share is postponed only briefly: groups, probes and batches."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable

from raftstorage.node.raft.tracker import PeerProgress, ProgressState
from raftstorage.node.raft.types import Message, MessageType, Role
from raftstorage.node.replica.driver import Driver

from tests.simulation.delivery_invariants import MAX_DELAY_SECONDS


class BatchMonitor:
    """Watches one driver, passes violations to `report`, and adds what the run has covered to `counts`."""

    def __init__(self, driver: Driver, counts: Counter[str], report: Callable[[str], None]) -> None:
        self._core = driver._core
        self._counts = counts
        self._report = report
        self._at_last_tick = (0, 0)  # the term and the end of the log
        self._delayed_index = self._overdue_index = 0
        batching = driver.apply_batching
        self._should_delay, batching.should_delay = batching.should_delay, self.should_delay
        self._step, self._core.step = self._core.step, self.step
        self._tick, self._core.tick = self._core.tick, self.tick
        # By node: its progress, its match index, and the ticks for which it has lacked entries at that index.
        self._stalls: dict[int, tuple[PeerProgress, int, int]] = {}
        driver.on_tick.append(self._check_held_entries)

    def _list_peers(self) -> dict[int, PeerProgress]:
        return self._core.peers | {node: each.peer for node, each in self._core.removed_peers.items()}

    def _measure_stall(self, node: int, peer: PeerProgress) -> int:
        known, match, ticks = self._stalls.get(node, (None, 0, 0))
        return ticks if known is peer and match == peer.match and peer.state is ProgressState.REPLICATE else 0

    def tick(self) -> None:
        """Count the stalls first, because no peer can have missed an entry that the tick itself appends."""
        self._stalls = {
            node: (peer, peer.match, self._measure_stall(node, peer) + 1)
            for node, peer in self._list_peers().items()
            if peer.match < self._core.last_index
        }
        self._tick()

    def step(self, message: Message) -> None:
        """Check that a leader asks a peer whose entries may be lost. Later entries would usually hide a miss."""
        core, node = self._core, message.from_node
        queued = len(core.outbox._send)
        self._step(message)
        if message.type is not MessageType.HEARTBEAT_REPLY or message.term != core.term:
            return
        peer = self._list_peers().get(node)
        is_asked = any(each.to_node == node for each in core.outbox._send[queued:])
        if peer is not None and peer.next > core.log.base and self._measure_stall(node, peer) and not is_asked:
            self._report(f"does not ask node {node} whether it has lost entries")

    def _check_held_entries(self, now: float) -> None:
        core = self._core
        if core.role is not Role.LEADER:
            return
        term, index = self._at_last_tick
        if term == core.term and core.log.last_submitted < index:
            self._report(f"has held entry {index} back across a tick")
        if core.log.last_submitted < core.last_index:
            self._counts["ticks that released held entries"] += 1
        self._at_last_tick = core.term, core.last_index

    def should_delay(self, applied_index: int) -> bool:
        if not self._should_delay(applied_index):
            return False
        if applied_index < self._overdue_index:
            self._report(f"has delayed applying entry {self._overdue_index} for too long")
        if (index := self._core.commit_index) > self._delayed_index:
            self._delayed_index = index
            self._counts["delays of applying"] += 1
            asyncio.get_running_loop().call_later(MAX_DELAY_SECONDS, self._mark_overdue, index)
        return True

    def _mark_overdue(self, index: int) -> None:
        self._overdue_index = index
