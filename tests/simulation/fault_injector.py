"""Injects the planned faults into a run, and ends them."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from functools import partial

from raftstorage.node.raft.types import Role

from tests.simulation import evidence
from tests.simulation.corruption import scenario as corruption
from tests.simulation.faults import LEADER, Fault
from tests.simulation.network import Network
from tests.simulation.node import SimNode
from tests.simulation.node_commands import propose_burst, transfer_leadership
from tests.simulation.node_environment import Crash
from tests.simulation.world import SimLoop, World


class FaultInjector:
    """Injects faults. `stop` ends all of them and restarts every node."""

    def __init__(self, world: World, network: Network, nodes: dict[int, SimNode], clients: Iterable[str]) -> None:
        self._world = world
        self._network = network
        self._nodes = nodes
        self._clients = tuple(clients)
        self._rng = world.random("breaker")
        self._cuts: dict[Fault, set[tuple[str, str]]] = {}
        self._paused: dict[SimLoop, int] = {}
        self._is_stopped = False
        #: Makes the leader change the membership. Takes the leader, the kind of change, and a number that selects
        #: the member.
        self.change_members: Callable[[SimNode, str, int], None] = lambda node, change, number: None
        for node in nodes.values():
            node.on_exit = self._restart_soon

    def add_node(self, node: SimNode) -> None:
        """Register a node that has joined the cluster."""
        node.on_exit = self._restart_soon

    def schedule(self, faults: Sequence[Fault]) -> None:
        """Schedule `faults`. Their times are relative to now."""
        for fault in faults:
            self._world.after(fault.at, lambda fault=fault: None if self._is_stopped else self.inject(fault))  # type: ignore[misc]

    def inject(self, fault: Fault) -> None:
        self._world.log(f"!! {fault}")
        nodes = [self._nodes[node] for node in self._targets(fault)]
        match fault.kind:
            case "kill" | "cut the power of":
                for node in nodes:
                    node.kill(power=fault.kind != "kill")
                    self._start_later(node, fault.seconds * self._rng.uniform(0.5, 1.5))
            case "kill all but the leader and":
                spared = self._targets(replace(fault, nodes=(LEADER,)))
                for node in self._nodes.values():
                    if node not in nodes and node.id not in spared:
                        node.kill()
                        self._start_later(node, fault.seconds)
            case "kill at a point" | "cut the power of at a point":
                for node in nodes:
                    power = not fault.kind.startswith("kill")
                    node.crash = Crash(fault.detail, int(fault.number), power, fault.seconds)
            case "pause":
                for node in nodes:
                    self._pause(node, fault.seconds)
            case "set the clock of":
                for node in nodes:
                    node.clock_offset += fault.number
            case "stall the links of":  # new connections work
                self._network.stalled_at |= {node.name: self._world.now for node in nodes}
            case "limit the packets of":
                for node in nodes:
                    self._network.max_packet_bytes[node.name] = int(fault.number)
                    self._world.after(fault.seconds, partial(self._network.max_packet_bytes.pop, node.name, 0))
            case evidence.SLOW_LINKS:
                for node in nodes:
                    self._network.entry_seconds[node.name] = fault.number
                    self._world.after(fault.seconds, partial(self._network.entry_seconds.pop, node.name, 0.0))
            case evidence.FALSE_CRASH | evidence.FALSE_ARRIVAL:
                for node in nodes:
                    self._report_falsely(node, fault.kind, self._world.now + fault.seconds)
            case "slow the ticks of":  # a deposed leader then takes longer to step down
                for node in (each for each in nodes if each.up):
                    set_tick = partial(setattr, node.driver, "tick_seconds")
                    set_tick(node.tick_seconds * fault.number)
                    self._world.after(fault.seconds, partial(set_tick, node.tick_seconds))
            case "hang the disk of":
                for node in nodes:
                    node.disk_hangs_until = self._world.now + fault.seconds
            case "fill the disk of" | "slow the disk of" | "throttle the disk of":
                for node in nodes:
                    self._degrade_disk(node, fault)
            case "fail a write of":
                for node in nodes:
                    node.files.fail_writes = 1
            case "fail a sync of":
                for node in nodes:
                    node.files.fail_syncs = 1
            case "crowd the elections of":
                for node in nodes:
                    node.min_election_timeout_until = self._world.now + fault.seconds
            case "reset the connections of":
                for node in nodes:
                    for client in self._clients:
                        self._network.reset(client, node.name)
            case "change the members at":
                for node in nodes:
                    self.change_members(node, fault.detail, int(fault.number))
            case "slow the snapshots to":
                for node in nodes:
                    self._network.snapshot_seconds[node.name] = fault.number
                    self._world.after(fault.seconds, partial(self._network.snapshot_seconds.pop, node.name, 0.0))
            case "do not cut the log of":
                for node in nodes:
                    node.keep_all_until = self._world.now + fault.seconds
            case "cut the log of":
                for node in nodes:
                    node.compact_until = self._world.now + fault.seconds
            case "pile entries up at":
                for node in nodes:
                    propose_burst(node, int(fault.number))
            case "hand over the leadership of":
                for node in nodes:
                    transfer_leadership(node)
            case corruption.CORRUPT | corruption.VERIFY:
                for node in nodes:
                    corruption.inject_corruption(node, fault)
            case "flip a bit of":
                for node in nodes:
                    self._flip_bit(node)
                    node.kill()  # corruption is only detected when the log is read at startup
                    self._start_later(node, fault.seconds)
            case "split a minority with" | "part a minority with":
                self._partition(replace(fault, kind=fault.kind.split()[0]), self._choose_minority(nodes[0]))
            case _:
                self._partition(fault, [node.name for node in nodes])

    def stop(self) -> None:
        """End all faults: heal partitions, resume paused nodes, and start stopped nodes."""
        self._is_stopped = True
        self._cuts.clear()
        self._network.heal()
        self._network.snapshot_seconds.clear()
        self._network.entry_seconds.clear()
        for loop in self._paused:
            loop.paused = False
        for node in self._nodes.values():
            node.recover_disk()
            node.crash = None
            self._start_later(node, self._rng.uniform(0.0, 0.5))

    # ---- kinds of faults -----------------------------------------------------------------------------

    def _targets(self, fault: Fault) -> list[int]:
        if not fault.nodes:
            return sorted(self._nodes)
        if fault.nodes != (LEADER,):
            return list(fault.nodes)
        leaders = [n for n, node in self._nodes.items() if node.up and node.driver.role is Role.LEADER]
        return leaders[-1:] or [self._rng.choice(sorted(self._nodes))]

    def _choose_minority(self, node: SimNode) -> list[str]:
        """Return the names of all nodes except a majority of the voters that does not include `node`."""
        voters = node.driver.membership.voters if node.up else frozenset()
        others = sorted(voters - {node.id})
        majority = self._rng.sample(others, min(len(others), len(voters) // 2 + 1))
        return [each.name for each in self._nodes.values() if each.id not in majority]

    def _start_later(self, node: SimNode, seconds: float) -> None:
        self._world.after(seconds, node.start)

    def _restart_soon(self, node: SimNode, seconds: float | None) -> None:
        """Restart a process that has exited, as a supervisor would."""
        self._start_later(node, self._rng.uniform(0.1, 1.0) if seconds is None else seconds)

    def _pause(self, node: SimNode, seconds: float) -> None:
        loop = node.loop
        if loop is None:
            return
        self._paused[loop] = self._paused.get(loop, 0) + 1
        loop.paused = True

        def resume() -> None:
            self._paused[loop] -= 1
            if not self._paused[loop]:
                loop.paused = False

        self._world.after(seconds, resume)

    def _report_falsely(self, node: SimNode, kind: str, until: float) -> None:
        """Give a node false evidence about its leader, and repeat that in every tick up to the time `until`."""
        if node.loop is None or self._is_stopped:
            return
        is_crash = kind == evidence.FALSE_CRASH
        self._world.counts[f"false reports of {'a crash' if is_crash else 'arriving bytes'}"] += 1
        node.loop.call_soon(node.record_peer_gone if is_crash else node.record_partial_message, node.driver.leader)
        if self._world.now < until:
            self._world.after(node.tick_seconds, partial(self._report_falsely, node, kind, until))

    def _degrade_disk(self, node: SimNode, fault: Fault) -> None:
        if fault.kind == "fill the disk of":
            node.files.full = True
        elif fault.kind == "throttle the disk of":  # every write is slow
            node.disk_seconds = (0.9 * fault.number, 1.1 * fault.number)
        else:
            node.disk_seconds = (fault.number / 10, fault.number)
        self._world.after(fault.seconds, node.recover_disk)

    def _flip_bit(self, node: SimNode) -> None:
        where = node.files.flip_bit()
        if where:
            node.is_corrupt = True
            self._world.log(f"!! the disk of {node.name} flips a bit at {where}")

    def _partition(self, fault: Fault, group: list[str]) -> None:
        everyone = [node.name for node in self._nodes.values()]
        others = [name for name in everyone if name not in group]
        cuts: set[tuple[str, str]] = set()
        match fault.kind:
            case "isolate":  # from all nodes and clients
                outside = [*others, *self._clients]
                cuts = {pair for a in group for b in outside for pair in ((a, b), (b, a))}
            case "part":  # clients still reach both sides
                cuts = {pair for a in group for b in others for pair in ((a, b), (b, a))}
            case "silence":  # outgoing messages are lost, also to some clients
                cuts = {(a, b) for a in group for b in others + self._selected_clients(fault.detail)}
            case "deafen":
                cuts = {(b, a) for a in group for b in others}
            case "bridge":  # two halves that are connected only through the target node
                half = len(others) // 2
                cuts = {p for a in others[:half] for b in others[half:] for p in ((a, b), (b, a))}
            case "cut off from clients":
                cuts = {p for a in group for b in self._clients for p in ((a, b), (b, a))}
            case "split" | "split and reset":
                clients = self._selected_clients(fault.detail)
                other_side = [name for name in (*everyone, *self._clients) if name not in group + clients]
                cuts = {p for a in group + clients for b in other_side for p in ((a, b), (b, a))}
                if fault.kind != "split":
                    for a, b in sorted(cuts):
                        self._network.reset(a, b)
            case _:
                raise AssertionError(f"unknown kind of fault: {fault.kind!r}")
        self._cuts[fault] = cuts
        self._cuts_changed()

        def heal() -> None:
            self._cuts.pop(fault, None)
            self._cuts_changed()

        self._world.after(fault.seconds, heal)

    def _selected_clients(self, bits: str) -> list[str]:
        return [client for client, bit in zip(self._clients, bits, strict=False) if bit == "1"]

    def _cuts_changed(self) -> None:
        self._network.cuts = set().union(*self._cuts.values())
        self._network.wake()
