"""The only voter of the preferred zone has a bad disk, and the check that transfers end can fail."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from unittest import mock

from raftstorage.node.replica.transfer_policy import ZoneSettings

from tests.simulation.availability import slow
from tests.simulation.faults import Fault
from tests.simulation.network import NetworkConditions
from tests.simulation.simulation import Plan, Simulation

NEAR = 3
#: The voter leads before this time, and the pause after its transfer ends soon afterwards.
FAULT_AT, PAUSE_SECONDS = 6.0, 6.0


def run(faults: list[Fault], seconds: float, observe: Callable[[Simulation], None]) -> None:
    """Run the faults from FAULT_AT on, and call `observe` once a second from then until `seconds` later."""
    scheduled = tuple(replace(fault, at=FAULT_AT) for fault in faults)
    simulation = Simulation(Plan("zones", 3, 1, FAULT_AT + seconds, 0.1, NetworkConditions(), scheduled))
    simulation.limits.is_enabled = simulation.limits.checks_full_disks = False
    for node in simulation.nodes.values():
        node.zones = ZoneSettings("a" if node.id == NEAR else "b", "a", 2, PAUSE_SECONDS)
    for second in range(int(seconds)):
        simulation.world.after(FAULT_AT + second, lambda: observe(simulation))
    assert simulation.run().failure == ""


def test_leadership_does_not_return_to_a_slow_disk() -> None:
    leads: list[bool] = []
    faults = [replace(fault, seconds=30.0) for fault in slow((NEAR,), 0.3)]
    run(faults, 30.0, lambda simulation: leads.append(simulation.nodes[NEAR].driver.leader == NEAR))
    assert leads[0] and not any(leads[18:])


def test_the_other_nodes_learn_that_a_leader_gave_up_for_a_stalled_disk() -> None:
    known: list[bool] = []

    def observe(simulation: Simulation) -> None:
        note = simulation.nodes[1].transfers.local_status().zone_note
        known.append(note is not None and NEAR in note.pauses)

    run([Fault(0.0, "hang the disk of", (NEAR,), 3.0)], 6.0, observe)
    assert not known[0] and known[-1]


def test_leadership_reaches_a_voter_whose_last_write_was_slow_after_the_next_commit() -> None:
    faults = tuple(slow((NEAR,), 0.3))
    simulation = Simulation(Plan("zones", 3, 1, 4.3, 0.1, NetworkConditions(), faults, has_leader_zone=True))
    simulation.limits.is_enabled = simulation.limits.checks_full_disks = False
    for node in simulation.nodes.values():
        node.zones = replace(node.zones, zone="a" if node.id == NEAR else "b", leader_zone="a")
    result = simulation.run()
    assert result.failure == ""
    assert result.counts["slow disks in an idle cluster"] == result.counts["leaders in their zone"] == 1


def test_the_checker_notices_leadership_that_never_settles() -> None:
    simulation = Simulation(Plan("zones", 3, 1, 1.0, 0.1, NetworkConditions(), (), has_leader_zone=True))
    for node in simulation.nodes.values():
        node.zones = replace(node.zones, zone="a", leader_zone="a")
    with mock.patch.object(ZoneSettings, "is_outside", True):
        assert "leadership still moves" in simulation.run().failure


def test_a_crash_elects_the_voter_in_the_zone_although_its_id_is_higher() -> None:
    """The nodes have links, because followers exchange their statuses only there."""
    simulation = Simulation(Plan("zones", 3, 1, FAULT_AT + 1, 2.0, NetworkConditions(), ()))
    simulation.limits.is_enabled = simulation.limits.checks_full_disks = False
    simulation.network.has_links = True
    nodes, leaders = simulation.nodes, []
    for node in nodes.values():
        node.zones = ZoneSettings("b" if node.id == 1 else "a", "a", 2, PAUSE_SECONDS)

    def crash_leader() -> None:
        leaders.append(nodes[1].driver.leader)
        nodes[leaders[0]].kill()
        for node in nodes.values():
            if node.loop is not None:
                node.loop.call_later(0.02, node.record_peer_gone, leaders[0])  # after the messages in flight

    simulation.world.after(FAULT_AT, crash_leader)
    simulation.world.after(FAULT_AT + 0.3, lambda: leaders.append(nodes[1].driver.leader))
    assert simulation.run().failure == ""
    assert sorted(leaders) == [2, 3]
