"""Snapshots over real sockets, between real files."""

from __future__ import annotations

import asyncio
import os
import random
from collections.abc import Callable
from pathlib import Path
from typing import Any

import grpc
import grpc.aio
import pytest
import rocksdict
from raftstorage.node.engine.store.rocksdb import RocksStore
from raftstorage.node.monitoring.metrics import NodeMetrics
from raftstorage.node.peers.handshake import HelloRefused, PeerInfo, RefusalKind
from raftstorage.node.peers.snapshots import GrpcSnapshotSource
from raftstorage.node.rpc import server as rpc
from raftstorage.node.snapshots.install import current_database, remove_stale_databases, switch_database
from raftstorage.node.snapshots.sender import ServeOptions
from raftstorage.node.snapshots.types import SnapshotCorrupt, SnapshotError, SnapshotUnavailable, SourceFailed
from raftstorage.proto import raft_pb2 as pb

from tests.support.polling import until
from tests.unit.node.peers import peer_nodes
from tests.unit.node.snapshots.rpc import (
    MIB,
    UNLIMITED,
    Server,
    State,
    contents,
    hello,
    receiving,
    sample,
    serving,
    write_files,
)
from tests.unit.node.snapshots.sources import run


def test_a_database_is_fetched_and_installed(tmp_path: Path) -> None:
    pairs = [(b"%016d" % n, random.Random(n).randbytes(2000)) for n in range(2000)]

    async def work() -> None:
        store = RocksStore(tmp_path / "db")
        for key, value in pairs:
            store.write([("records", key, value)])
        store.flush()

        async def checkpoint(path: Path) -> State:
            rocksdict.Checkpoint(store._db).create_checkpoint(str(path))
            return State()

        node = tmp_path / "n2"
        async with serving(tmp_path, tmp_path / "db") as server, receiving(node) as fetching:
            server.store._checkpoint = checkpoint
            fetched = await fetching.fetch(server.source)
        switch_database(node, fetched.path.name, fetched.index, fetched.term)
        remove_stale_databases(node)
        store.close()

    run(work())
    installed = current_database(tmp_path / "n2")
    assert (installed.name, installed.index, installed.term) == ("db-10-2", 10, 2)
    opened = RocksStore(tmp_path / "n2" / installed.name)
    assert list(opened.scan("records", b"")) == pairs
    opened.close()


def test_metrics_of_both_sides(tmp_path: Path) -> None:
    async def work() -> None:
        database = write_files(tmp_path / "db", 3, MIB)
        mine = NodeMetrics()
        async with serving(tmp_path, database) as server, receiving(tmp_path / "n2", observer=mine) as fetching:
            fetched = await fetching.fetch(server.source)
            assert contents(fetched.path) == contents(database)
            theirs = server.metrics
            await until(lambda: sample(theirs, "snapshots_total", event="served"))
        assert sample(theirs, "snapshots_total", event="made") == 1
        assert sample(theirs, "snapshot_bytes_total", direction="sent") == 3 * MIB
        assert sample(mine, "snapshot_bytes_total", direction="received") == 3 * MIB
        assert sample(mine, "snapshots_total", event="fetched") == 1
        assert sample(mine, "snapshot_seconds_count", event="fetched") == 1
        assert sample(mine, "snapshot_fetch_total_bytes") == 0
        assert sample(mine, "snapshot_failures_total", event="fetch") == 0

    run(work())


def test_a_fetch_resumes_when_the_sender_comes_back(tmp_path: Path) -> None:
    """The sender has lost its snapshot, but its table files are unchanged."""

    async def work() -> None:
        database = write_files(tmp_path / "db", 8, MIB)
        slow = ServeOptions(bytes_per_second=8 * MIB, read_bytes_per_second=0)
        mine = NodeMetrics()
        async with receiving(tmp_path / "n2", observer=mine) as fetching:
            async with serving(tmp_path, database, slow) as server:
                port = int(server.address.rsplit(":", 1)[1])
                fetch = asyncio.create_task(fetching.fetch(server.source))
                await until(lambda: sample(mine, "snapshot_bytes_total", direction="received") > 3 * MIB)
            async with serving(tmp_path, database, UNLIMITED, port) as again:
                fetched = await fetch
                sent = sample(again.metrics, "snapshot_bytes_total", direction="sent")
                assert len(again.peers) == 2
        assert contents(fetched.path) == contents(database)
        received = sample(mine, "snapshot_bytes_total", direction="received")
        assert received < 9 * MIB and sent <= 6 * MIB

    run(work())


def status_of(work: Callable[[Server], Any], tmp_path: Path, options: ServeOptions = UNLIMITED) -> SourceFailed:
    """Apply `work` to the server, request a snapshot, and return how the stream ends."""

    async def all_of_it() -> SourceFailed:
        database = write_files(tmp_path / "db", 1, MIB)
        async with serving(tmp_path, database, options) as server:
            request = await work(server) or pb.SnapshotRequest()
            with pytest.raises(SourceFailed) as failed:
                async for _chunk in server.source.open(request):
                    pass
            return failed.value

    return run(all_of_it())


def test_the_transport_receives_the_request_with_the_receivers_hello() -> None:
    chunk, calls = pb.SnapshotChunk(manifest={"index": 7}), []

    async def serve(peer: PeerInfo, request: pb.SnapshotRequest, context: Any) -> None:
        calls.append((peer.node_id, request.snapshot_id))
        await context.write(chunk)

    async def work() -> None:
        async with peer_nodes.Nodes(1) as nodes:
            nodes.transports[1].serve_snapshot = serve
            source = GrpcSnapshotSource(nodes.members[1], lambda: peer_nodes.hello(2, 1).hello)
            assert chunk in [each async for each in source.open(pb.SnapshotRequest(snapshot_id="earlier"))]

    run(work())
    assert calls == [(2, "earlier")]


def test_an_invalid_hello_is_refused(tmp_path: Path) -> None:
    async def work(server: Server) -> None:
        server.refused = HelloRefused(RefusalKind.CLUSTER, "node 2 is of another cluster")

    failed = status_of(work, tmp_path)
    assert failed.final and "FAILED_PRECONDITION: node 2 is of another cluster" in str(failed)


def test_invalid_positions_are_an_invalid_argument(tmp_path: Path) -> None:
    async def work(server: Server) -> pb.SnapshotRequest:
        async for chunk in server.source.open(pb.SnapshotRequest()):
            if chunk.HasField("manifest"):
                snapshot_id = chunk.manifest.snapshot_id
        return pb.SnapshotRequest(
            snapshot_id=snapshot_id, received=[pb.SnapshotPosition(file="../db/000000.sst", bytes=1)]
        )

    failed = status_of(work, tmp_path)
    assert failed.final and "INVALID_ARGUMENT" in str(failed)


def test_a_corrupt_database_is_data_loss(tmp_path: Path) -> None:
    async def work(server: Server) -> None:
        async for _chunk in server.source.open(pb.SnapshotRequest()):
            pass
        os.truncate(server.database / "000000.sst", 1000)

    with pytest.raises(SnapshotCorrupt, match="is truncated"):
        status_of(work, tmp_path)


def test_an_unavailable_snapshot_is_retryable(tmp_path: Path) -> None:
    async def work(server: Server) -> None:
        async def checkpoint(path: Path) -> State:
            raise RuntimeError("the node is starting")

        server.store._checkpoint = checkpoint

    failed = status_of(work, tmp_path)
    assert not failed.final and "UNAVAILABLE: cannot create a snapshot: the node is starting" in str(failed)


def test_too_many_receivers_is_retryable(tmp_path: Path) -> None:
    async def work(server: Server) -> None:
        server.store._receivers["node 7"] = 1

    options = ServeOptions(bytes_per_second=0, read_bytes_per_second=0, max_receivers=1)
    failed = status_of(work, tmp_path, options)
    assert not failed.final and "RESOURCE_EXHAUSTED" in str(failed)


def test_an_unreachable_sender_is_retryable(tmp_path: Path) -> None:
    async def work(server: Server) -> None:
        await server.server.stop(0)

    failed = status_of(work, tmp_path)
    assert not failed.final and "UNAVAILABLE" in str(failed)


def test_bytes_that_are_not_a_request(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    async def work() -> None:
        async with (
            serving(tmp_path, write_files(tmp_path / "db", 1, MIB)) as server,
            grpc.aio.insecure_channel(server.address) as channel,
        ):
            call = channel.unary_stream("/raftstorage.v1.Peers/Snapshot")(b"\xff\xff\xff")
            with pytest.raises(grpc.aio.AioRpcError) as failed:
                await call.read()
            assert failed.value.code() is grpc.StatusCode.INVALID_ARGUMENT
            assert server.peers == []

    run(work())
    assert [record for record in caplog.records if record.exc_info] == []


def test_each_stream_has_a_connection_of_its_own(tmp_path: Path) -> None:
    """Otherwise other messages to the peer would queue behind the snapshot in the same socket."""

    async def work() -> None:
        async with serving(tmp_path, write_files(tmp_path / "db", 1, MIB)) as server:
            one, other = (server.source.open(pb.SnapshotRequest()) for _ in range(2))
            await anext(one)
            await anext(other)
            assert len(server.peers) == 2 and len(set(server.peers)) == 2
            await one.aclose()
            await other.aclose()

    run(work())


def test_the_sender_does_not_read_ahead_of_a_stalled_receiver(tmp_path: Path) -> None:
    """A receiver that disconnects also releases the snapshot."""

    async def work() -> None:
        database = write_files(tmp_path / "db", 8, 16 * MIB)
        options = ServeOptions(bytes_per_second=0, read_bytes_per_second=0, linger_seconds=0)
        async with serving(tmp_path, database, options) as server:
            chunks = server.source.open(pb.SnapshotRequest())
            await anext(chunks)
            before = server.files.bytes_read
            await anext(chunks)
            seen = -1
            while seen != server.files.bytes_read:
                seen = server.files.bytes_read
                await asyncio.sleep(0.2)
            assert 0 < seen - before <= 16 * MIB, "the sender must not read far ahead of a stalled receiver"
            assert server.store.needed_index == 10
            await chunks.aclose()
            await until(lambda: server.store.needed_index is None)
            assert server.store._receivers == {}
            assert sample(server.metrics, "snapshots_total", event="served") == 0

    run(work())


def test_a_cancelled_fetch_releases_everything(tmp_path: Path) -> None:
    async def work() -> None:
        database = write_files(tmp_path / "db", 4, MIB)
        options = ServeOptions(bytes_per_second=MIB, read_bytes_per_second=0, linger_seconds=0)
        mine = NodeMetrics()
        async with (
            serving(tmp_path, database, options) as server,
            receiving(tmp_path / "n2", observer=mine) as fetching,
        ):
            fetch = asyncio.create_task(fetching.fetch(server.source))
            await until(lambda: sample(mine, "snapshot_bytes_total", direction="received"))
            fetch.cancel()
            with pytest.raises(asyncio.CancelledError):
                await fetch
            await until(lambda: server.store._receivers == {})
            directory = str(tmp_path / "n2")
            open_files = [str(fd.readlink()) for fd in Path("/proc/self/fd").iterdir() if fd.is_symlink()]
            assert [name for name in open_files if name.startswith(directory)] == []

    run(work())


def test_a_node_that_stops_while_it_serves_ends_cleanly(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    async def work() -> None:
        database = write_files(tmp_path / "db", 4, MIB)
        slow = ServeOptions(bytes_per_second=MIB, read_bytes_per_second=0)
        async with serving(tmp_path, database, slow) as server:
            chunks = server.source.open(pb.SnapshotRequest())
            for _ in range(3):
                await anext(chunks)
            await server.server.stop(0)
            await server.store.stop()
            assert server.store._receivers == {}
            open_files = [str(fd.readlink()) for fd in Path("/proc/self/fd").iterdir() if fd.is_symlink()]
            assert [name for name in open_files if name.startswith(str(tmp_path))] == []
            with pytest.raises(SnapshotError, match="shutting down"):
                async with server.store.open("3"):
                    pass
            await chunks.aclose()

    run(work())
    assert [record.message for record in caplog.records if record.exc_info] == []


def test_a_source_with_an_incompatible_version_is_abandoned(tmp_path: Path) -> None:
    async def work() -> None:
        server = rpc.Server()
        port = server.listen("127.0.0.1:0")
        await server.start()
        async with receiving(tmp_path / "n2") as fetching:
            with pytest.raises(SnapshotUnavailable, match="UNIMPLEMENTED"):
                await fetching.fetch(GrpcSnapshotSource(f"127.0.0.1:{port}", hello))
        await server.stop(0)

    run(work())
