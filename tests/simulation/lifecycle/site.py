"""A site of one simulated node, which a program can restart, roll back and recover, and its connections."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest import mock

from raftstorage.client import ClientStorage
from raftstorage.client.cluster import Cluster
from raftstorage.node.datadir import force_new_cluster
from raftstorage.node.datadir.startup import DurableState, applied_membership
from raftstorage.node.engine.engine import Engine
from raftstorage.node.rpc.auth import Caller
from raftstorage.node.service import shared
from raftstorage.node.service.admin.catalog import CatalogAdmin
from raftstorage.node.service.reads.blob_store_reader import BlobStoreReader
from raftstorage.node.service.router import StorageRouter
from raftstorage.node.versions import FEATURE_LEVEL
from raftstorage.proto.addresses import join_database
from raftstorage.proto.databases import is_default_name

from tests.simulation.network import Network
from tests.simulation.node import SimNode
from tests.simulation.offloading.store import Bucket, BucketClient
from tests.simulation.sites import threads
from tests.simulation.sites.site import SiteNode, SiteWorld
from tests.simulation.world import Violation, World

TIMEOUT_SECONDS = 5.0


class NoChecker:
    """A mock of the checker of Raft's invariants, which have their own simulator."""

    def on_fatal_error(self, node: SimNode, error: BaseException) -> None:
        node.world.errors.append(f"{node.name} fails: {error!r}")

    def __getattr__(self, name: str) -> Callable[..., None]:
        return lambda *_: None


class _Node(SiteNode):
    """A node with the production thresholds, which reads offloaded blobs from a mock store."""

    tick_seconds = 0.5
    blob_store: Any

    def _open(self) -> None:
        def run(work: Any, done: Any) -> None:
            asyncio.get_running_loop().call_soon(done, work())

        reader = BlobStoreReader(self.blob_store.name, lambda location: self.blob_store, run)
        with mock.patch.object(shared, "BlobStoreReader", lambda location: reader):
            SimNode._open(self)

    def _tune_service(self, service: Any) -> None: ...


class Site:
    """A cluster with its own blob store. Call the methods from a program's thread."""

    def __init__(self, world: World, number: int, directory: Path, pack_wait_seconds: float) -> None:
        self.address = f"site{number}:1"
        self._world = SiteWorld(world, self.address)
        self._directory = directory / f"site{number}"
        self.network = self.link = Network(self._world)
        self.node = _Node(1, self.address, self._world, self.network, {1: self.address}, NoChecker())  # type: ignore[arg-type]
        self.node.belong_to(f"{number:02x}" * 16)
        self.node.pack_wait_seconds, self.node.segment_bytes = pack_wait_seconds, 16 << 10
        self.node.blob_store = BucketClient(Bucket(self._world), self.address, lambda seconds: None)
        self._clusters: dict[str, Cluster] = {}
        self._storages: dict[str, ClientStorage] = {}

    def has(self, address: str) -> bool:
        return address == self.address

    def location(self, name: str) -> str:
        return join_database(self.address, "" if is_default_name(name) else name)

    def engine(self, name: str) -> Engine:
        state = self.node.state
        return next(state.engines[row.number] for row in state.catalog.rows.values() if row.name == name)

    def connect(self, name: str) -> Cluster:
        """Open a connection that the caller closes."""
        cluster = Cluster(self.location(name), name="operator", wait_timeout=TIMEOUT_SECONDS)
        cluster.open(timeout=TIMEOUT_SECONDS)
        return cluster

    def cluster(self, name: str) -> Cluster:
        if name not in self._clusters:
            self._clusters[name] = self.connect(name)
        return self._clusters[name]

    def storage(self, name: str) -> ClientStorage:
        if name not in self._storages:
            blobs = self._directory / f"{name}-{self._world.now}"
            self._storages[name] = ClientStorage(self.location(name), wait_timeout=TIMEOUT_SECONDS, blob_dir=blobs)
        return self._storages[name]

    def disconnect(self) -> None:
        for connections in (self._clusters, self._storages):
            while connections:
                connections.popitem()[1].close()

    def call_admin(self, method: str, request: Any) -> Any:
        """A mock of the transport of `Catalog`, which calls the node's handler directly."""
        node = self.node
        assert isinstance(node.storage_servicer, StorageRouter) and node.loop is not None
        admin = CatalogAdmin(node.driver, node._identity.cluster_id, node.storage_servicer.services)
        if method != "ChangeDatabases":
            return admin.list_databases(Caller())
        task = node.loop.create_task(admin.change(request, Caller()))
        self._wait(task.done)
        return task.result()

    # ---- the node's process and volume ---------------------------------------------------------------

    def start(self) -> None:
        node, incarnation = self.node, self.node.incarnation
        self._world.after(0.0, node.start)
        self._wait(lambda: node.incarnation > incarnation and node.driver.is_ready_leader)
        self._wait(lambda: node.driver.committed_membership.level == FEATURE_LEVEL and not node.members.restored)

    def stop(self) -> None:
        self.disconnect()
        self.node.kill()

    def roll_back(self, image: Any, *, is_detected: bool) -> None:
        """Restart on an older volume. A node detects a copy of its files, but not a restored block device."""
        self.stop()
        self.node.restore(image)
        self.node._is_copy = is_detected
        self.start()

    def recover(self) -> None:
        """Run `recover` on the node's log, with a mock of its directory."""
        node, rng = self.node, self._world.random(f"recover {self.node.incarnation}")
        self.disconnect()
        self._wait(lambda: node.driver.applied_index == node.driver.last_index)
        membership = applied_membership(node.state, node._identity)
        durable = DurableState(node.wal, node.state, membership, node.hint)
        with mock.patch.multiple(
            force_new_cluster,
            record_start=mock.DEFAULT,
            SegmentRecord=mock.DEFAULT,
            new_instance=lambda: rng.randbytes(16).hex(),
        ):
            force_new_cluster.Recovery(mock.Mock(), node._identity, durable).recover()
        self.stop()
        self.start()

    def _wait(self, condition: Callable[[], bool]) -> None:
        deadline = self._world.now + 60.0
        while not condition():
            if self._world.now > deadline:
                raise Violation(f"{self.address} does not become ready")
            threads.sleep(0.02)
