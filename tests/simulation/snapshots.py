"""Snapshots of a simulated node: the production sender and receiver on a faulty disk and network."""

from __future__ import annotations

import asyncio
import errno
import hashlib
import os
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple, NoReturn, TypeVar

import grpc
from raftstorage.client.cluster.streams.session import EOF
from raftstorage.node.engine.types import Checkpoint, EngineError
from raftstorage.node.integrity.checks import CheckRequest, Damage, check_databases, check_segments
from raftstorage.node.snapshots.install import (
    INITIAL_DATABASE,
    InstalledDatabase,
    current_database,
    database_name,
)
from raftstorage.node.snapshots.receiver import FetchOptions, SnapshotFetcher
from raftstorage.node.snapshots.sender import ServeOptions, SnapshotStore
from raftstorage.node.snapshots.types import SnapshotCorrupt, SourceFailed, total_bytes
from raftstorage.proto import raft_pb2 as pb

from tests.simulation.blob_files import BlobFileContents
from tests.simulation.model_disk import ModelDisk
from tests.simulation.network import SimStream
from tests.simulation.store import Contents, SimDatabases, SimStore, copy_contents

if TYPE_CHECKING:
    from tests.simulation.node import SimNode

Done = TypeVar("Done")

DIRECTORY = Path("/node")
#: Chunk sizes; each run draws one. A simulated database has about 10 KB.
CHUNK_BYTES = (1 << 10, 4 << 10, 16 << 10)
#: Choices for the number of bytes written between two syncs of an incoming file.
SYNC_BYTES = (1, 2 << 10, 16 << 10)
#: How much of the unsynced data survives a power cut.
POWER_CUTS = ("nothing", "everything", "something")
CHECK_SECONDS = 0.002
FETCH = FetchOptions(
    reserve_bytes=0, manifest_seconds=3.0, stall_seconds=1.0, attempts=3, backoff_seconds=(0.02, 0.3)
)


def digest(files: Mapping[str, bytes]) -> bytes:
    return hashlib.sha256(repr(sorted(files.items())).encode()).digest()


class SmallChunks(ServeOptions):
    """Options that allow any chunk size, because a simulated database is smaller than the minimum in
    production.
    """

    def __post_init__(self) -> None: ...


class NodeDisk(ModelDisk):
    """The node's directory, except for its log. There is a crash point before each step."""

    def __init__(self, node: SimNode) -> None:
        self._node = node
        super().__init__(node.world.random(f"folders {node.id}"))

    def free_bytes(self, directory: Path) -> int:
        return self._node.files.free

    def _step(self, step: str) -> bool:
        self._node.crash_point("folder step")
        if self._node.files.full and step.startswith(("write", "begin", "make")):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        if error := self.fails(step):
            raise OSError(error, os.strerror(error))
        return True


class SimWorker:
    """A `snapshots.worker.Worker` whose tasks each take one disk delay."""

    def __init__(self, node: SimNode) -> None:
        self._node = node
        self._rng = node.world.random(f"snapshots {node.id} {node.incarnation}")

    async def run(self, work: Callable[[], Done]) -> Done:
        await asyncio.sleep(self._rng.uniform(*self._node.disk_seconds))
        return work()

    async def close(self) -> None: ...


class Image(NamedTuple):
    """A copy of a node's databases."""

    directories: Any
    stores: dict[str, tuple[Contents, BlobFileContents]]
    fetched_files: dict[str, dict[str, bytes]]


class Databases:
    """The databases in a node's directory.

    A SimStore holds the data that RocksDB would keep in files. It is valid only while the snapshot files that it
    was loaded from are intact.
    """

    def __init__(self, node: SimNode) -> None:
        self.disk = NodeDisk(node)
        self.disk.make_directory(DIRECTORY / INITIAL_DATABASE)
        self.disk.sync_directory(DIRECTORY)
        self.disk.sync_directory(Path("/"))
        self._node = node
        self.check_seconds = CHECK_SECONDS
        self._stores = {INITIAL_DATABASE: node.new_store(self.disk)}
        self._fetched_files: dict[str, dict[str, bytes]] = {}

    def open(self) -> tuple[SimStore, InstalledDatabase]:
        """Open the current database at startup. Raises EngineError if durable files were lost, or InstallError."""
        installed = current_database(DIRECTORY, self.disk)
        fetched_files = self._fetched_files.get(installed.name, {})
        if fetched_files and self.disk.directory_contents(DIRECTORY / installed.name) != fetched_files:
            raise EngineError(f"the files of {installed.name} are not those that were fetched")
        return self._stores[installed.name], installed

    def open_fetched(self, directory: Path) -> SimStore:
        """Open a fetched snapshot. This is the `open_store` of `SnapshotInstaller`."""
        files = self.disk.directory_contents(directory)
        self._node.on_fetched(directory.name, digest(files))
        store = self._stores[directory.name] = self.load(directory)
        store.pause_compactions(True)
        self._fetched_files[directory.name] = files
        return store

    async def check(self, request: CheckRequest) -> Damage:
        """Run production's checks on a store that is loaded from the copy. This replaces the child process."""

        def open_copy() -> SimDatabases:
            store = self.load(request.directory)
            if request.original is not None:
                store.blob_files = self._stores[request.original.name].blob_files
            return SimDatabases(store)

        if request.directory.parent == DIRECTORY:  # a fetched snapshot, whose rejection would hide a bad transfer
            self._node.on_transferred(digest(self.disk.directory_contents(request.directory)))
        await asyncio.sleep(self.check_seconds)
        damage = Damage()
        list(check_segments(request.segments, self._node.files.read_all, damage))
        list(check_databases(request, open_copy, damage))
        return damage

    def load(self, directory: Path) -> SimStore:
        store = self._node.new_store(self.disk)
        try:
            store.load_checkpoint(self.disk.directory_contents(directory))
        except (ValueError, IndexError) as error:
            raise EngineError(f"{directory} does not hold a database: {error}") from error
        return store

    def crash(self, how: str) -> None:
        """Simulate a crash. `how` is one of `model_disk.CRASH_MODES`."""
        self.disk.end(how)
        for store in self._stores.values():
            store.crash()

    def image(self, how: str) -> Image:
        """Return a copy of the directory without the log, as a crash of the kind `how` would leave it."""
        stores = {
            name: (copy_contents(store.durable), store.blob_files.image()) for name, store in self._stores.items()
        }
        return Image(self.disk.image(how), stores, dict(self._fetched_files))

    def restore(self, image: Image) -> None:
        """Replace the databases with `image`. The node must be stopped."""
        self.disk.restore(image.directories)
        self._fetched_files = dict(image.fetched_files)
        self._stores = {}
        for name, (contents, kept) in image.stores.items():
            store = self._stores[name] = self._node.new_store(self.disk)
            store.durable = copy_contents(contents)
            store.blob_files.restore(kept)
            store.crash()


class Snapshots:
    """The snapshot fetcher of one incarnation of a node, and the factory of its snapshot store."""

    def __init__(self, node: SimNode) -> None:
        rng = node.world.random("snapshots")
        self._options = SmallChunks(
            chunk_bytes=rng.choice(CHUNK_BYTES), max_age_seconds=2.0, max_lag=30, linger_seconds=1.0
        )
        self._node = node
        self._worker = node.worker_type(node)
        self._ids = node.world.random(f"snapshot ids {node.id} {node.incarnation}")
        self.fetcher = SnapshotFetcher(
            DIRECTORY,
            options=replace(FETCH, sync_bytes=rng.choice(SYNC_BYTES)),
            files=node.databases.disk,
            worker=self._worker,
            rng=self._ids,
        )

    def create_store(
        self,
        checkpoint: Callable[[Path], Awaitable[Checkpoint]],
        floor: Callable[[], int],
        applied: Callable[[], int],
    ) -> SnapshotStore:
        return SnapshotStore(
            DIRECTORY / "snapshots",
            partial(self._observe_checkpoint, checkpoint),
            floor,
            applied,
            options=self._options,
            files=self._node.databases.disk,
            worker=self._worker,
            new_id=lambda: f"{self._ids.getrandbits(128):032x}",
        )

    async def _observe_checkpoint(
        self, checkpoint: Callable[[Path], Awaitable[Checkpoint]], directory: Path
    ) -> Checkpoint:
        self._node.crash_point("before checkpoint")
        made = await checkpoint(directory)
        files = self._node.databases.disk.directory_contents(directory)
        self._node.on_checkpoint(database_name(made.index, made.term), digest(files))
        self._node.crash_point("after checkpoint")
        return made


class ThrottledContext:
    """A servicer context that takes about `seconds` to stream a whole snapshot."""

    def __init__(self, context: Any, seconds: float) -> None:
        self._context = context
        self._seconds = seconds
        self._total = 1

    async def write(self, chunk: pb.SnapshotChunk) -> None:
        if chunk.HasField("manifest"):
            self._total = max(1, total_bytes(chunk.manifest))
        await asyncio.sleep(self._seconds * len(chunk.data.data) / self._total)
        await self._context.write(chunk)

    async def abort(self, code: grpc.StatusCode, details: str = "") -> NoReturn:
        await self._context.abort(code, details)
        raise AssertionError


class SimSource:
    """A `snapshots.SnapshotSource` that fetches from a peer over the network, which may corrupt chunks."""

    def __init__(self, node: SimNode, source: int) -> None:
        self._node = node
        self._source = source

    async def open(self, request: pb.SnapshotRequest) -> AsyncGenerator[pb.SnapshotChunk, None]:
        node, network = self._node, self._node.network
        node.crash_point("before fetch")
        assert node.loop is not None
        host = network.hosts.get(self._source)
        if not await network.reaches(node.name, host):
            raise SourceFailed(f"cannot connect to node {self._source}")
        assert host is not None

        async def serve(requests: object, context: Any) -> None:
            await host.serve_snapshot(
                node.id, request, ThrottledContext(context, network.snapshot_transfer(node.name))
            )

        stream = SimStream(network, node.name, node.loop, host, serve)
        try:
            while (chunk := await stream.read()) is not EOF:
                network.corrupt_chunk(chunk)
                yield chunk
            if stream.failure.startswith(grpc.StatusCode.DATA_LOSS.name):
                raise SnapshotCorrupt(stream.failure)
            if stream.failure:
                raise SourceFailed(stream.failure)
        finally:
            stream.cancel()
