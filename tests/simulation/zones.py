"""The zones of simulated nodes, and the check that leadership transfers end once the faults do."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from raftstorage.node.replica.transfer_policy import MIN_SLOW_SECONDS, ZoneSettings

from tests.simulation.node import SimNode
from tests.simulation.world import Violation, World

ZONE_SCENARIO = "zones"
ZONE_FAULTS = ("kill", "pause", "cut", "full disk", "slow disk", "hand over", "membership")
#: Share of the ordinary runs with --leader-zone. The seeds below the first have none, so that those that are
#: recorded for mutants and crash points keep their runs.
ZONE_SHARE, FIRST_ZONE_SEED = 0.2, 1000
#: Production's half minute and ten minutes, scaled to the length of a run.
HEALTHY_INTERVALS, PAUSE_SECONDS = 2, 5.0
#: Enough for a pause to end, also on a node that adopted it late, and for a voter to prove healthy.
SETTLE_SECONDS = PAUSE_SECONDS + HEALTHY_INTERVALS + 5.0


def has_leader_zone(seed: int | str) -> bool:
    """Return whether the nodes of an ordinary run have --leader-zone."""
    is_new = isinstance(seed, int) and seed >= FIRST_ZONE_SEED
    return is_new and World(str(seed)).random("zones").random() < ZONE_SHARE


def draw_zones(world: World, node_id: int, *, has_leader_zone: bool) -> ZoneSettings:
    """Return a node's zones. Most nodes prefer zone "a", but some prefer another zone or none."""
    rng = world.random(f"zone {node_id}")
    zone, leader_zone = rng.choice("aabc"), rng.choice(("a",) * 6 + ("b", ""))
    return ZoneSettings(zone, leader_zone if has_leader_zone else "", HEALTHY_INTERVALS, PAUSE_SECONDS)


def check_transfers_end(world: World, nodes: Sequence[SimNode], commit: Callable[[], None]) -> None:
    """Raise Violation unless leadership reaches the preferred zone, if it can, and then stays where it is.

    A node whose latest writes were slow cannot know that its disk has recovered, until `commit` makes it write.
    """
    world.log("-- leadership settles")
    world.run(world.now + SETTLE_SECONDS)
    if any(_reports_slow_disk(node) for node in nodes):
        world.counts["slow disks in an idle cluster"] += 1
        commit()
        world.run(world.now + SETTLE_SECONDS)
    if (leader := _find_leader(nodes)) is None:
        raise Violation("there is no leader long after the faults have ended")
    wanted, voters = leader.zones.leader_zone, leader.driver.membership.voters
    if wanted not in ("", leader.zones.zone):
        for node in nodes:
            if node.id in voters and node.zones.zone == node.zones.leader_zone == wanted:
                raise Violation(f"{leader.name} still leads, although {node.name} is in its preferred zone")
    elif wanted:
        world.counts["leaders in their zone"] += 1
    term = leader.driver.term
    world.run(world.now + SETTLE_SECONDS)
    if any(node.driver.term > term for node in nodes):
        raise Violation("leadership still moves long after the faults have ended")


def _reports_slow_disk(node: SimNode) -> bool:
    note = node.transfers.local_status().zone_note
    return note is not None and note.disk_wait_seconds >= MIN_SLOW_SECONDS


def _find_leader(nodes: Sequence[SimNode]) -> SimNode | None:
    leading = [node for node in nodes if node.up and node.driver.is_ready_leader]
    return max(leading, key=lambda node: node.driver.term, default=None)
