"""A cluster of real nodes inside the test's process, which starts much faster than node processes."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Coroutine, Iterator
from contextlib import closing, contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any, NoReturn, TypeVar

from raftstorage.client.cluster.loop import LoopRef, shared_loop
from raftstorage.node.node import Node
from raftstorage.node.options import NodeOptions
from raftstorage.node.versions import FEATURE_LEVEL
from raftstorage.ops.local import free_ports
from raftstorage.proto.settings.upkeep import NO_FORMER_PEERS_VARIABLE

T = TypeVar("T")
#: Timeout for operations that take milliseconds on an idle machine.
SECONDS = 200.0


def fatal(error: BaseException) -> NoReturn:
    raise AssertionError("the node exited") from error


class Nodes:
    """`count` nodes on the client's loop. `options` are NodeOptions for all nodes, `third` for the third only."""

    def __init__(
        self, directory: Path, third: dict[str, Any] | None = None, count: int = 3, **options: Any
    ) -> None:
        os.environ[NO_FORMER_PEERS_VARIABLE] = "1"  # for benchmarks and scripts, which have no conftest.py
        self._use = LoopRef()
        self.members = dict(enumerate((f"127.0.0.1:{port}" for port in free_ports(count)), 1))
        self.options = {
            number: NodeOptions(
                number, directory / f"node-{number}", self.members, tick_ms=20, may_rejoin=False, **options
            )
            for number in self.members
        }
        self.nodes: dict[int, Node] = {}
        for number in self.members:
            self.start(number, **(third or {} if number == 3 else {}))
        self.run(self._skip_first_election_timeout())
        self.wait_for_leader()

    async def _skip_first_election_timeout(self) -> None:
        """Once all nodes are connected, expire the election timer that would expire first."""
        nodes = self.nodes.values()
        cores = [node.driver._core for node in nodes]
        while not any(core.term for core in cores):
            if all(len(node._peers.list_connected()) == len(nodes) - 1 for node in nodes):
                first = min(cores, key=lambda core: core._election_timeout - core.elapsed)
                first.elapsed = first._election_timeout
                return
            await asyncio.sleep(0.005)

    @property
    def addresses(self) -> str:
        return ",".join(self.members.values())

    def run(self, work: Coroutine[Any, Any, T]) -> T:
        return asyncio.run_coroutine_threadsafe(work, shared_loop()).result(SECONDS)

    def start(self, number: int, **changes: Any) -> None:
        self.options[number] = replace(self.options[number], **changes)
        self.nodes[number] = Node(self.options[number], fatal=fatal)
        self.run(self.nodes[number].start())
        # With these short ticks, a leader would step aside if the host delayed one sync by 0.4 s.
        self.nodes[number].driver._core.outbox.tick = lambda: None

    def stop(self, number: int) -> None:
        self.run(self.nodes.pop(number).stop())

    def wait_for_leader(self) -> int:
        async def wait() -> int:
            while True:
                for number, node in self.nodes.items():
                    if node.driver.is_ready_leader:
                        return number
                await asyncio.sleep(0.01)  # there is no single event for several nodes

        return self.run(wait())

    def call(self, function: Callable[[], T]) -> T:
        """Call `function` on the nodes' event loop."""

        async def call() -> T:
            return function()

        return self.run(call())

    def wait_for_features(self) -> None:
        """Wait until every node knows that all members support the current feature level."""

        async def wait() -> None:
            while any(node.driver.committed_membership.level < FEATURE_LEVEL for node in self.nodes.values()):  # noqa: ASYNC110
                await asyncio.sleep(0.01)

        self.run(wait())

    def close(self) -> None:
        async def stop() -> None:
            await asyncio.gather(*(node.stop() for node in self.nodes.values()))

        self.run(stop())
        self._use.release()


@contextmanager
def start_nodes(directory: Path, count: int = 1, **options: Any) -> Iterator[Nodes]:
    """Start `count` nodes, wait until they offer all features, and stop them afterwards."""
    with closing(Nodes(directory, count=count, **options)) as nodes:
        nodes.wait_for_features()
        yield nodes
