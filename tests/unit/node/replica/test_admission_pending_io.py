"""The driver's pending I/O is counted, and is bounded even where admission control does not apply."""

from __future__ import annotations

import asyncio
from pathlib import Path
from unittest import mock

from raftstorage.node.raft.types import Entry, EntryKind, Message, MessageType, Persist
from raftstorage.node.replica import admission
from raftstorage.node.replica.admission import Amount, PendingIO
from raftstorage.node.replica.waiters import SWEEP_THRESHOLD, ReadWaiters

from tests.unit.node.replica.driver_cluster import COMMAND, TICK, Cluster, run, until


def test_proposals_are_counted_until_they_are_applied() -> None:
    work = PendingIO()
    work.record_proposed(5, [bytes(50), bytes(60)])
    work.record_proposed(7, [bytes(70), bytes(80)])
    assert work.proposed_bytes == 260
    work.record_applied(6)
    assert work.proposed_bytes == 150
    work.on_leadership_lost()
    work.record_applied(8)
    assert work.proposed_bytes == 0


def test_writes_are_counted_until_they_are_durable() -> None:
    work = PendingIO()
    entries = (Entry(1, 1, EntryKind.COMMAND, b"12345"), Entry(1, 2, EntryKind.NOOP))
    persists = [Persist(1, None, entries, ()), Persist(2, None, (), ())]
    for persist in persists:
        work.record_queued(persist)
    assert work.writes == Amount(2, 5) and not work.is_write_queue_full
    work.record_durable(len(persists))
    assert work.writes == Amount(0, 0)
    with mock.patch.object(admission, "MAX_QUEUED_WRITES", Amount(2, 1000)):
        for persist in persists:
            work.record_queued(persist)
        assert work.is_write_queue_full
        work.record_durable(1)
        assert not work.is_write_queue_full


def test_a_leaders_backlog_rises_and_drains(tmp_path: Path) -> None:
    async def work() -> None:
        async with Cluster(tmp_path, nodes=1) as cluster:
            leader, wal = await cluster.leader(), cluster.wals[1]
            await leader.wait_applied(leader.propose(COMMAND))
            assert leader.backlog == Amount(0, 0)
            wal.gate.clear()
            last = 0
            for _ in range(7):
                last = leader.propose(COMMAND)
            assert leader.backlog == Amount(7, 7 * len(COMMAND))
            await asyncio.sleep(0)
            assert leader.pending_io.writes.bytes == 7 * len(COMMAND)
            wal.gate.set()
            await leader.wait_applied(last)
            assert leader.backlog == Amount(0, 0)
            await until(lambda: leader.pending_io.writes == Amount(0, 0), lambda: asyncio.sleep(TICK))

    run(work())


def test_a_follower_with_a_stalled_disk_does_not_accumulate_writes(tmp_path: Path) -> None:
    """The response to an append waits for the earlier writes, so every append would add to the queue."""

    async def work() -> None:
        async with Cluster(tmp_path, nodes=3) as cluster:
            leader = await cluster.leader()
            node = next(node for node in (1, 2, 3) if node != leader.node_id)
            follower, wal = cluster[node], cluster.wals[node]
            await follower.wait_applied(leader.last_index)
            await until(lambda: follower.pending_io.writes.items == 0, lambda: asyncio.sleep(TICK))
            index = follower.last_index
            again = Message(MessageType.APPEND, leader.node_id, node, leader.term, index, leader.term)
            wal.gate.clear()
            wal.entered.clear()
            last = leader.propose(COMMAND)
            await asyncio.to_thread(wal.entered.wait)
            with mock.patch.object(admission, "MAX_QUEUED_WRITES", Amount(50, 1 << 20)):
                for _ in range(500):
                    follower.receive([again])
                assert 40 <= follower.pending_io.writes.items <= 50
                wal.gate.set()
                await until(lambda: follower.pending_io.writes.items == 0, lambda: asyncio.sleep(TICK))
                await follower.wait_applied(last)

    run(work())


def test_cancelled_reads_are_removed() -> None:
    async def work() -> None:
        loop = asyncio.get_running_loop()
        reads = ReadWaiters()
        alive = loop.create_future()
        reads.wake_when_applied(10**9, alive, 0)
        for _ in range(20):
            for _ in range(SWEEP_THRESHOLD):
                gone = loop.create_future()
                reads.wake_when_applied(10**9, gone, 0)
                gone.cancel()
            reads.tick()
        assert len(list(reads._all())) <= SWEEP_THRESHOLD + 1
        reads.on_applied(10**9)
        assert alive.done() and not alive.cancelled()

    run(work())
