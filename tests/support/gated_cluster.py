"""In-process nodes that always reach each other, while a test controls how clients and commands reach them."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from contextvars import ContextVar
from pathlib import Path
from typing import Any
from unittest import mock

from raftstorage.ops.local import free_ports
from raftstorage.proto.transport import dialing

from tests.support.in_process import Nodes
from tests.support.proxy import LARGE_BUFFER_BYTES, Proxy

#: The NAT table of the network that the current task is in: the real port behind each advertised port.
_NAT: ContextVar[dict[int, int] | None] = ContextVar("nat", default=None)


class Gate(Proxy):
    """A proxy with named faults. `choose_port` returns the loopback port for each new connection."""

    def __init__(self, port: int, choose_port: Callable[[], int]) -> None:
        self.choose_port = choose_port
        super().__init__(
            lambda: f"127.0.0.1:{self.choose_port()}",
            port,
            stall_mode="discard",
            burst_seconds=1.0,
            buffer_bytes=LARGE_BUFFER_BYTES,
        )

    async def set_mode(self, mode: str) -> None:
        """Replace the current fault. A connection that has lost data never recovers.

        - "open": no fault.
        - "refused": connections are closed.
        - "silent": all data is lost.
        - "forget": the data of the existing connections is lost.
        - "one way": the node's data is lost.
        - "mtu": a connection loses everything from its first large piece of data on, in that direction.
        - "slow": data is acknowledged immediately, and passed on slowly.
        """
        self.new_connections = {"refused": "refuse", "silent": "stall"}.get(mode, "forward")
        self.max_packet_bytes = {"mtu": {"up": 4000, "down": 4000}, "one way": {"down": 0}}.get(mode, {})
        self.bytes_per_second = 200_000 if mode == "slow" else 0
        if mode in ("silent", "forget"):
            self.stall()
        elif mode == "refused":
            await self.disconnect()


class GatedNodes(Nodes):
    """Three nodes, each of which advertises the address of a gate. Only clients and commands pass the gates."""

    def __init__(self, directory: Path, **options: Any) -> None:
        self.ports: dict[int, int] = {}
        self.gates: dict[int, Gate] = {}
        self._nat: dict[int, dict[int, int]] = {}  # by node
        self._entrances: list[Gate] = []
        super().__init__(directory, **options)

    def start(self, number: int, **changes: Any) -> None:
        if not self.ports:
            advertised = {key: int(address.rpartition(":")[2]) for key, address in self.members.items()}
            for key, port in advertised.items():
                self.gates[key] = self._open_gate(port, lambda key=key: self.ports[key])
            self.ports = dict(zip(self.members, free_ports(len(self.members)), strict=True))
            self._nat = {each: {port: self.ports[key] for key, port in advertised.items()} for each in advertised}
        inside = _NAT.set(self._nat[number])  # inherited by the node's tasks
        try:
            super().start(number, listen=f"127.0.0.1:{self.ports[number]}", **changes)
        finally:
            _NAT.reset(inside)

    def _open_gate(self, port: int, choose_port: Callable[[], int]) -> Gate:
        self._entrances.append(gate := Gate(port, choose_port))
        self.run(gate.start())
        return gate

    def open_entrance(self, *numbers: int) -> Gate:
        """Return a tunnel to one node, or a round-robin load balancer over several nodes."""
        return self._open_gate(free_ports(1)[0], itertools.cycle(self.ports[each] for each in numbers).__next__)

    def set_mode(self, mode: str, *numbers: int) -> None:
        """Set the mode of these nodes' gates, or of all nodes' gates."""
        for number in numbers or self.gates:
            self.run(self.gates[number].set_mode(mode))

    def refuse_new_links(self, caller: int, target: int) -> None:
        """Refuse the new connections from one node to another. Their existing link continues."""
        self._nat[caller][int(self.members[target].rpartition(":")[2])] = free_ports(1)[0]

    def followers(self) -> list[int]:
        leader = self.wait_for_leader()
        return [number for number in self.nodes if number != leader]

    def close(self) -> None:
        for gate in self._entrances:
            self.run(gate.stop())
        super().close()


@contextmanager
def start_gated_nodes(directory: Path, **options: Any) -> Iterator[GatedNodes]:
    """Start the nodes. Their side of the network is a mock, which translates the advertised ports."""
    dial = dialing.dial

    def translate(address: tuple[str, int]) -> Any:
        return dial((address[0], (_NAT.get() or {}).get(address[1], address[1])))

    with mock.patch.object(dialing, "dial", translate), closing(GatedNodes(directory, **options)) as nodes:
        nodes.wait_for_features()
        yield nodes
