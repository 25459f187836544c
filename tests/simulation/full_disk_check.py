"""A scripted check after all faults have ended: disks fill up, and the leader and clients must react as
expected.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Mapping
from typing import Any

from raftstorage.client.errors import ClientDisconnected, CommitOutcomeUnknown, StorageFull
from raftstorage.node.datadir.disk_space import POLL_INTERVAL_SECONDS, SpaceLevel
from raftstorage.node.raft.quorum import is_vote_lost
from raftstorage.node.replica.transfer_policy import TRANSFER_RETRY_SECONDS

from tests.simulation.client import Refused
from tests.simulation.disk import AMPLE_BYTES
from tests.simulation.node import RESERVE, SimNode
from tests.simulation.workload import Workload
from tests.simulation.world import Violation, World

#: Enough time for two attempts at a leadership transfer, including message delays.
TRANSFER_TIMEOUT_SECONDS = 2 * (TRANSFER_RETRY_SECONDS + POLL_INTERVAL_SECONDS)
NEARLY_FULL_BYTES = RESERVE // 2

#: Runs a client's coroutine to completion. Raises Violation with the given message if it does not finish.
RunToCompletion = Callable[[Workload, Coroutine[Any, Any, None], str], None]


def fill_disks(world: World, nodes: Mapping[int, SimNode], workload: Workload, until: RunToCompletion) -> None:
    """Fill the disks step by step, and raise Violation if the cluster misbehaves.

    All `nodes` must be running and have free space. When the leader's disk fills up, leadership must move and
    writes must continue. When the followers' disks fill up, and then all disks, writes must be definitely rejected
    while reads continue. Finally the space is freed again.
    """
    world.run(world.now + TRANSFER_TIMEOUT_SECONDS, lambda: _leader(nodes) is not None)
    leader = _leader(nodes)
    if leader is None:
        raise Violation("there is no leader after the faults have ended")
    if leader.driver.transfer_candidates(lambda node: True):
        world.log(f"-- the disk of {leader.name} fills up")
        leader.files.available_bytes = NEARLY_FULL_BYTES
        world.run(world.now + TRANSFER_TIMEOUT_SECONDS, lambda: _leader(nodes) not in (None, leader))
        successor = _leader(nodes)
        if successor is None or successor is leader:
            raise Violation(f"{leader.name} remains leader although its disk is nearly full and others have space")
        led = successor.driver.quorum_voter_sets()
        gone = {number for voters in led for number in voters if number not in nodes or not nodes[number].up}
        if not is_vote_lost(led, {leader.id, *gone}):  # with two voters, both are needed
            until(workload, workload.probe(), "writes fail although a majority has free space")
    _fill_followers(world, nodes, workload, until)
    world.log("-- all disks fill up")
    for node in nodes.values():
        node.files.available_bytes = NEARLY_FULL_BYTES
    _await_space_level(world, nodes, has_room=False)
    until(workload, _check_writes_rejected(workload), "a write never finishes while all disks are full")
    for node in nodes.values():
        node.files.available_bytes = AMPLE_BYTES
    _await_space_level(world, nodes, has_room=True)


def _fill_followers(
    world: World, nodes: Mapping[int, SimNode], workload: Workload, until: RunToCompletion
) -> None:
    leader = _leader(nodes)
    if leader is None or not is_vote_lost(leader.driver.quorum_voter_sets(), nodes.keys() - {leader.id}):
        return  # the leader does not need the followers for a quorum
    world.log(f"-- all disks but that of {leader.name} fill up")
    for node in nodes.values():
        node.files.available_bytes = AMPLE_BYTES if node is leader else NEARLY_FULL_BYTES

    def noticed() -> bool:
        now = _leader(nodes)
        return now is not None and now.disk.level_for_writes() is SpaceLevel.QUORUM_LOW

    world.run(world.now + TRANSFER_TIMEOUT_SECONDS, noticed)
    if not noticed():
        raise Violation(f"{leader.name} keeps accepting writes although a majority is low on space")
    until(workload, _check_writes_rejected(workload), "a write never finishes while a majority is low on space")


def _leader(nodes: Mapping[int, SimNode]) -> SimNode | None:
    """Return the ready leader with the highest term, if any."""
    leading = [node for node in nodes.values() if node.up and node.driver.is_ready_leader]
    return max(leading, key=lambda node: node.driver.term, default=None)


def _await_space_level(world: World, nodes: Mapping[int, SimNode], *, has_room: bool) -> None:
    """Wait until all nodes have noticed the change in free space. A poll of a slow disk may still be in
    progress.
    """

    def noticed() -> bool:
        return all((node.disk.gauge.level is SpaceLevel.AMPLE) is has_room for node in nodes.values())

    world.run(world.now + TRANSFER_TIMEOUT_SECONDS, noticed)
    if not noticed():
        raise Violation(f"nodes do not notice that there is {'' if has_room else 'no '}free space")


async def _check_writes_rejected(workload: Workload) -> None:
    """Check that three writes are rejected. One may time out with an attempt in flight, and have an unknown
    outcome.
    """
    unknown = 0
    for _ in range(3):
        await workload.read()
        try:
            await workload.write()
        except StorageFull:
            continue
        except CommitOutcomeUnknown as error:
            unknown += 1
            if unknown > 1:
                raise Violation("several writes to full disks have an unknown outcome") from error
            continue
        except (Refused, ClientDisconnected) as error:
            raise Violation(f"a write to full disks fails with {error!r} instead of StorageFull") from error
        raise Violation("a write is accepted although no majority has free space")
