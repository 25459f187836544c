"""When a disk counts as stalled, during a plain write and during a write that starts a new log segment."""

from __future__ import annotations

import asyncio
import os

import pytest
from raftstorage.node.datadir.segment_record import SegmentRecord
from raftstorage.node.wal.files import SYSTEM
from raftstorage.proto import storage_pb2 as pb

from tests.unit.node.replica.driver_cluster import COMMAND, Cluster, run

ELECTION_TICKS = 10
STALL_TICKS = 2 * ELECTION_TICKS
#: Two syncs create the segment, two record its number, one links it for blobs, and one writes the entry.
ROLLOVER_SYNCS = 6
#: Protobuf keeps the last command of a concatenation, so the first command is only padding.
LARGER_THAN_SEGMENT = pb.Command(leader_id=bytes(1 << 20)).SerializeToString() + COMMAND


def find_stalled_syncs(directory, command, durations):
    """Commit `command` with mock syncs that last `durations` ticks. Return the numbers of those that stalled."""
    stalled, remaining = [], list(enumerate(durations))

    async def tick_during_sync(leader):
        number, ticks = remaining.pop(0)
        for _ in range(ticks):
            leader._tick()
            leader.set_ticking(False)
        if leader.is_disk_stalled:
            stalled.append(number)

    async def work():
        async with Cluster(directory, nodes=1, election_ticks=ELECTION_TICKS) as cluster:
            leader, wal, loop = await cluster.leader(), cluster.wals[1], asyncio.get_running_loop()
            wal.record_sequence = SegmentRecord(directory, "id").advance
            wal.on_segment = lambda *_: SYSTEM.sync_directory(directory)
            leader.set_ticking(False)
            del leader._core.tick  # the harness would stop Raft's clock during writes

            def sync(descriptor):
                asyncio.run_coroutine_threadsafe(tick_during_sync(leader), loop).result()

            with pytest.MonkeyPatch.context() as patch:
                patch.setattr(os, "fsync", sync)
                patch.setattr(os, "fdatasync", sync)
                await leader.wait_applied(leader.propose(command))

    run(work())
    assert not remaining
    return stalled


@pytest.mark.parametrize(("ticks", "expected"), [(STALL_TICKS - 1, []), (STALL_TICKS, [0])])
def test_a_plain_write_stalls_after_two_election_timeouts(tmp_path, ticks, expected):
    assert find_stalled_syncs(tmp_path, COMMAND, [ticks]) == expected


def test_a_rollover_does_not_stall_if_each_sync_is_within_the_election_timeout(tmp_path):
    assert find_stalled_syncs(tmp_path, LARGER_THAN_SEGMENT, [ELECTION_TICKS - 1] * ROLLOVER_SYNCS) == []


@pytest.mark.parametrize("hung", range(ROLLOVER_SYNCS))
def test_a_rollover_stalls_if_any_of_its_syncs_hangs(tmp_path, hung):
    durations = [STALL_TICKS if number == hung else 1 for number in range(ROLLOVER_SYNCS)]
    assert find_stalled_syncs(tmp_path, LARGER_THAN_SEGMENT, durations)[:1] == [hung]
