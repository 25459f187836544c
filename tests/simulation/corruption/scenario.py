"""The faults of a run with corrupt data, and the checks that commits resume and that repairs end afterwards."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Sequence
from contextlib import suppress

from raftstorage.client.errors import ClusterError

from tests.simulation.client import Refused
from tests.simulation.corruption.node import CorruptibleNode
from tests.simulation.corruption.store import BLOB_FILE, KINDS
from tests.simulation.faults import LEADER, Fault, draw_faults
from tests.simulation.workload import Workload
from tests.simulation.world import Violation, World

CORRUPTION_SCENARIO = "corruption"
#: The default seeds that run this scenario.
CORRUPTION_SEEDS = range(30, 1 << 62, 20)
CORRUPT, VERIFY = "corrupt", "verify"
OTHER_FAULTS = (
    "kill", "power", "crash point", "pause", "cut", "reset", "full disk", "failing sync", "slow disk",
    "hand over", "membership", "left behind", "overtaken",
)  # fmt: skip
FAMILIES = ("records", "records", "records", "blobs", "kept", "transactions")
MAX_REPAIRS = 3
#: Enough for the pauses between attempts, which have doubled during the faults.
REPAIR_TIMEOUT_SECONDS = 60
QUIET_SECONDS = 1.0


def draw_corruption_faults(rng: random.Random, nodes: Sequence[int], seconds: float) -> tuple[Fault, ...]:
    """Return damage among other faults. In some runs, an intact node needs a snapshot when no other is intact."""

    def draw_damage(at: float, targets: tuple[int, ...]) -> list[Fault]:
        detail = f"{rng.choice((*KINDS, BLOB_FILE))} in {rng.choice(FAMILIES)}"
        found = [Fault(at + rng.uniform(0.0, 0.5), VERIFY, targets, 0.0)] if rng.random() < 0.6 else []
        return [Fault(at, CORRUPT, targets, 0.0, detail), *found]

    faults = draw_faults(rng, nodes, seconds, OTHER_FAULTS)[:: rng.choice((1, 2, 4))]
    if len(nodes) > 1 and rng.random() < 0.4:
        behind, *others = rng.sample(nodes, len(nodes))
        at = rng.uniform(0.5, 1.0)
        faults += [Fault(at, "isolate", (behind,), 2.5), Fault(at, "cut the log of", (), seconds - at)]
        faults += [*draw_damage(at + 2.0, tuple(others)), *draw_damage(at + 2.0, tuple(others))]
        faults.append(Fault(rng.uniform(at + 2.0, seconds), "pause", tuple(others[: len(nodes) // 2]), seconds))
    else:
        for _ in range(rng.randrange(1, 7)):
            targets = rng.choice(((), (LEADER,), (LEADER,), *((node,) for node in nodes)))
            faults += draw_damage(rng.uniform(0.5, seconds), targets)
    return tuple(sorted(faults, key=lambda fault: fault.at))


def inject_corruption(node: object, fault: Fault) -> None:
    assert isinstance(node, CorruptibleNode)
    if fault.kind == VERIFY:
        node.verify()
    else:
        node.corrupt(*fault.detail.split(" in "))


async def commit_new_object(workload: Workload) -> None:
    """Retry a commit that needs none of the existing data."""
    while True:
        with suppress(ClusterError, Refused):
            return await workload.create()
        await asyncio.sleep(0.1)


def check_commits_resume(nodes: Sequence[CorruptibleNode], commit: Callable[[], None]) -> None:
    """Commit with all members, and then with a bare majority that includes the voters which lag the most."""
    commit()
    if (leader := _find_leader(nodes)) is None or leader.driver.membership.is_joint:
        return
    voters = leader.driver.membership.voters
    followers = [node for node in nodes if node.id in voters and node is not leader and node.up]
    followers.sort(key=lambda node: node.state.applied_index)
    loops = [node.loop for node in followers[len(voters) // 2 :] if node.loop is not None]
    for loop in loops:
        loop.paused = True
    commit()
    for loop in loops:
        loop.paused = False


def check_repairs_end(world: World, list_members: Callable[[], Sequence[CorruptibleNode]]) -> None:
    """Raise Violation unless all members become intact, stay so without another repair, and can restart."""
    world.log("-- repairs")
    for _ in range(REPAIR_TIMEOUT_SECONDS):
        if all(node.is_healthy for node in list_members()):
            break
        for node in list_members():
            if node.up and node.is_damaged and not node.parts.marker.is_set:
                node.verify()
        world.run(world.now + 1.0)
        for node in _list_unrepairable(list_members()):
            world.counts["nodes beyond repair"] += 1
            node.undo_damage()
            node.verify()
    else:
        problems = {node.name: node.parts.integrity.problem() for node in list_members() if not node.is_healthy}
        raise Violation(f"repairs do not end after the faults: {problems}")
    for node in list_members():
        node.verify()
    world.run(world.now + QUIET_SECONDS)
    for node in list_members():
        if node.up and node.parts.marker.is_set and not node.is_damaged:
            raise Violation(f"{node.name} is marked again, although its data is intact")
        exits = node.corrupt_exits
        node.kill(power=True)
        node.start()
        if node.corrupt_exits > exits:
            raise Violation(f"{node.name} cannot restart after its repair")


def _list_unrepairable(nodes: Sequence[CorruptibleNode]) -> list[CorruptibleNode]:
    """Return the nodes for which the manual requires an operator. If no voter can help, that is the leader."""
    if (leader := _find_leader(nodes)) is None:
        return []
    corrupt = [node for node in nodes if node.store.list_defects()]
    voters = [node for node in nodes if node.id in leader.driver.membership.voters]
    if all(node in corrupt or node.state.applied_index < leader.wal.base[0] for node in voters):
        return [leader]
    return [node for node in corrupt if len(node.parts.marker.repairs) >= MAX_REPAIRS]


def _find_leader(nodes: Sequence[CorruptibleNode]) -> CorruptibleNode | None:
    leaders = [node for node in nodes if node.up and node.driver.is_ready_leader]
    return max(leaders, key=lambda node: node.driver.term, default=None)
