"""Pods as the Helm chart starts them. Each resolves its node identity with production code, and then runs that
node.

A pod has a volume, which may be lost, and a DNS name, which other pods may not be able to resolve yet.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NoReturn

from raftstorage.node.datadir.identity import DirectoryError, NodeIdentity, NodeMetadata, new_instance
from raftstorage.node.membership.bootstrap import resolve_identity
from raftstorage.node.membership.discovery import discover_leader
from raftstorage.node.membership.join import JoinError, JoiningService, LearnerPromotion
from raftstorage.node.options import NodeOptions
from raftstorage.node.peers.health import PeerProblem, is_rejected_by_cluster
from raftstorage.node.process.runtime import EXIT_DIRECTORY
from raftstorage.node.raft.membership import Member
from raftstorage.node.raft.types import Message
from raftstorage.node.replica.peer_status import PeerStatus
from raftstorage.node.service.admin.service import AdminService, StatusSources
from raftstorage.node.versions import VERSIONS

from tests.simulation.invariants import InvariantChecker
from tests.simulation.network import Network
from tests.simulation.node import SimNode
from tests.simulation.world import Exit, SimLoop, World

CLUSTER_ID = "ab" * 16
#: The delay before Kubernetes restarts a container that has exited.
RESTART_SECONDS = 10.0


class SimDirectory:
    """The part of NodeDirectory that `resolve_identity` and `LearnerPromotion` use. `log` stands in for the
    WAL.
    """

    path = Path("/data/node")

    def __init__(self) -> None:
        self.metadata: NodeMetadata | None = None
        self.node: PodNode | None = None

    @property
    def log(self) -> Any:
        last = self.node.wal.last_index() if self.node is not None and self.node.incarnation else 0
        return SimpleNamespace(last_index=lambda: last, close=lambda: None)

    def write(self, metadata: NodeMetadata) -> None:
        self.metadata = metadata

    def claim(self, requested: NodeIdentity) -> NodeIdentity:
        if self.metadata is None:
            self.write(
                NodeMetadata(
                    NodeIdentity(requested.cluster_id, requested.node_id, requested.members, new_instance())
                )
            )
        assert self.metadata is not None
        return self.metadata.identity


class PodNode(SimNode):
    """A node that also simulates handshakes, maintains the membership and serves admin calls."""

    tick_seconds = 0.25  # slow ticks, because these runs are long
    initial_level = 0  # the handshakes raise it, as in production
    options: NodeOptions  # the pod's options in this incarnation

    def __init__(
        self, directory: SimDirectory, address: str, world: World, network: Network, watcher: InvariantChecker
    ) -> None:
        assert directory.metadata is not None
        identity = directory.metadata.identity
        super().__init__(identity.node_id, address, world, network, dict(identity.members), watcher)
        self._identity = identity
        self._directory = directory
        self._me = Member(self.id, address=address, instance=identity.instance, max_level=VERSIONS.level)

    def _open(self) -> None:
        super()._open()
        assert self.loop is not None
        self._problems: dict[int, PeerProblem] = {}
        self.admin = AdminService(self.driver, self._identity, self.members, VERSIONS, StatusSources())
        self.members.record_member_info(self._me)
        promotion = LearnerPromotion(self.driver, self._directory)  # type: ignore[arg-type]
        seek = discover_leader(self.options, self._identity, self.driver, self.members, lambda addresses: None)
        for work in (promotion.run(), seek):
            self._tasks.append(self.loop.create_task(work))

    def _fatal(self, error: BaseException) -> NoReturn:
        if isinstance(error, DirectoryError):
            self.world.log(f"{self.name} ends: {error}")
            raise Exit(EXIT_DIRECTORY)
        super()._fatal(error)

    def receive(self, message: Message, status: PeerStatus) -> None:
        sender = self.network.hosts[message.from_node]
        assert isinstance(sender, PodNode)
        if self.loop is None or sender._refuses(self):
            return
        if self._refuses(sender):
            sender.on_rejected(self)
            return
        if message.from_node not in self._peers:
            self.members.record_member_info(sender._me)
        super().receive(message, status)

    def on_rejected(self, by: PodNode) -> None:
        """Record a rejected handshake. Like `Node`, exit when enough peers have rejected this node."""
        self._problems[by.id] = PeerProblem(by.id, "", "instance", refused_us=True)
        if self.loop is not None and is_rejected_by_cluster(
            self.id, self.driver.membership.voters, self._problems.values()
        ):
            self.kill(reason="is rejected by the cluster")
            self.on_exit(self, None)

    def _refuses(self, other: PodNode) -> bool:
        """Return whether the membership has a different directory id for `other`, as `Handshaker` checks."""
        known = self.driver.membership.member(other.id)
        return known is not None and known.instance not in ("", other._me.instance)


class Pod:
    """A pod. `options(pod)` returns the options that the chart currently passes to its container."""

    def __init__(
        self,
        ordinal: int,
        world: World,
        network: Network,
        watcher: InvariantChecker,
        options: Callable[[Pod], Mapping[str, Any]],
    ) -> None:
        self.ordinal = ordinal
        self.name = f"pod-{ordinal}"
        self.address = f"{self.name}:7441"
        self.directory: SimDirectory | None = None
        self.joining: JoiningService | None = None
        self.should_run = False  # it is to run
        self._world = world
        self._network = network
        self._watcher = watcher
        self._options = options
        self._bootstrap_loop: SimLoop | None = None

    @property
    def node(self) -> PodNode | None:
        """The node whose data is on the pod's volume."""
        return self.directory.node if self.directory is not None else None

    @property
    def loop(self) -> SimLoop | None:
        """The event loop of the pod's process, or None if it is not running."""
        return self._bootstrap_loop or (self.node.loop if self.node is not None else None)

    @property
    def servicer(self) -> Any:
        """The admin servicer that listens on the pod's port."""
        return self.joining if self._bootstrap_loop is not None else self.node and self.node.admin

    def start(self) -> None:
        if self.loop is not None or not self.should_run:
            return
        self.directory = directory = self.directory or SimDirectory()
        loop = self._bootstrap_loop = self._world.new_loop(self.name, lambda status: None)
        options = NodeOptions(directory=directory.path, rejoin=True, cluster_id=CLUSTER_ID, **self._options(self))
        self._world.log(f"{self.name} starts, {directory.metadata or 'empty'}")

        async def run() -> None:
            try:
                await resolve_identity(directory, options, VERSIONS)  # type: ignore[arg-type]
            except (DirectoryError, JoinError) as error:
                self._world.log(f"{self.name} ends: {error}")
                self._world.after(0.0, lambda: self._ended(loop))
            except Exception as error:
                self._world.errors.append(f"{self.name} cannot resolve its identity: {error!r}")
            else:
                self._world.after(0.0, lambda: self._serve(loop, options))

        loop.call_soon(loop.create_task, run())

    def _ended(self, loop: SimLoop) -> None:
        if self._bootstrap_loop is loop:
            self.kill()
            self._world.after(RESTART_SECONDS, self.start)

    def _serve(self, loop: SimLoop, options: NodeOptions) -> None:
        """Start the node whose identity the pod has resolved."""
        if self._bootstrap_loop is not loop:
            return  # killed meanwhile
        directory = self.directory
        assert directory is not None
        self._world.drop(loop)
        self._bootstrap_loop = None
        assert directory.metadata is not None
        if directory.node is None or directory.node.id != directory.metadata.identity.node_id:
            directory.node = PodNode(directory, self.address, self._world, self._network, self._watcher)
            directory.node.on_exit = lambda node, seconds: self._world.after(RESTART_SECONDS, self.start)
            self._watcher.nodes[directory.node.id] = directory.node
        directory.node.options = options
        directory.node.start()

    def kill(self) -> None:
        if self._bootstrap_loop is not None:
            self._world.drop(self._bootstrap_loop)
            self._bootstrap_loop = self.joining = None
        elif self.node is not None:
            self.node.kill()

    def lose_volume(self) -> None:
        assert self.loop is None
        self._world.log(f"{self.name} loses its volume")
        self.directory = None

    @asynccontextmanager
    async def joining_service(self, instance: str) -> AsyncIterator[tuple[JoiningService, int]]:
        """Replace `join.joining_service` while this pod resolves its identity."""
        self.joining = JoiningService(instance)
        try:
            yield self.joining, 7441
        finally:
            self.joining = None
