"""Nodes with nearly full disks report the problem, transfer leadership, and recover."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from operator import eq
from pathlib import Path
from unittest import mock

import grpc.aio
import pytest
from raftstorage.node.datadir.disk_space import DiskUsage, SpaceLevel
from raftstorage.node.node import Node
from raftstorage.node.options import NodeOptions
from raftstorage.ops.local import free_ports
from raftstorage.proto import PROTOCOL_VERSION, storage_pb2_grpc
from raftstorage.proto import storage_pb2 as pb

from tests.unit.node.helpers import fatal, status
from tests.unit.node.replica.driver_cluster import until
from tests.unit.node.service.harness import Client

pytestmark = pytest.mark.integration

#: So long that a slow sync neither causes an election nor makes a leadership transfer time out.
ELECTION_TICKS = 1000


@pytest.fixture(autouse=True)
def no_periodic_polls(monkeypatch: pytest.MonkeyPatch) -> None:
    """A concurrent poll could overwrite the result of a test's poll, or start its leadership transfer."""
    monkeypatch.setattr("raftstorage.node.datadir.disk_space.POLL_INTERVAL_SECONDS", 3600)


@asynccontextmanager
async def nodes(directory: Path, count: int, reserve: int = 0) -> AsyncIterator[dict[int, Node]]:
    members = dict(enumerate((f"127.0.0.1:{port}" for port in free_ports(count)), 1))
    found = {
        number: Node(
            NodeOptions(
                number,
                directory / str(number),
                members,
                tick_ms=20,
                election_ticks=ELECTION_TICKS,
                metrics="127.0.0.1:0",
                disk_reserve_bytes=reserve,
                may_rejoin=False,  # the nodes start one after another
            ),
            fatal=fatal,
        )
        for number in members
    }
    async with AsyncExitStack() as close:
        for node in found.values():
            await node.start()
            close.push_async_callback(node.stop)
        if count > 1:
            await until(
                lambda: all(map(found[1]._peers.is_connected, found.keys() - {1})), lambda: asyncio.sleep(0.01)
            )
            found[1].driver._core.elapsed = 2 * ELECTION_TICKS  # starts the first election
        yield found


async def leader(found: dict[int, Node]) -> Node:
    first = next(iter(found.values()))
    async with asyncio.timeout(60):
        while True:
            waits = [asyncio.create_task(node.driver.wait_for_role_change()) for node in found.values()]
            await asyncio.sleep(0)  # the nodes are listening from here on
            try:
                if first.driver.leader and found[first.driver.leader].driver.is_ready_leader:
                    return found[first.driver.leader]
                await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
            finally:
                for wait in waits:
                    wait.cancel()


def reaches_both(node: Node) -> bool:
    return len(node.driver.transfer_candidates(node._peers.is_connected)) == 2


async def write(node: Node, number: int) -> pb.Event:
    async with grpc.aio.insecure_channel(node.address) as channel:
        client = Client(storage_pb2_grpc.StorageStub(channel).Session())  # type: ignore[no-untyped-call]
        await client.ask(hello=pb.Hello(protocol_version=PROTOCOL_VERSION, client_id="0" * 32))
        return await client.commit(number, number)


def test_a_single_node_rejects_writes_until_space_is_freed(tmp_path: Path) -> None:
    async def work() -> None:
        async with nodes(tmp_path, 1, reserve=1 << 62) as found:
            node = await leader(found)
            assert node.disk.level is SpaceLevel.CRITICAL, "the node must measure its disk before it serves"
            assert (await write(node, 1)).failure.reason == pb.STORAGE_FULL
            reply = await status(node)
            assert reply.disk_reserve_bytes == 1 << 62 and 0 < reply.disk_free_bytes < 1 << 62
            (problem,) = reply.problems
            assert "nearly full" in problem
            metric = node.metrics.registry.get_sample_value
            assert metric("raftstorage_node_disk_full") == 1
            assert metric("raftstorage_node_disk_free_bytes") == reply.disk_free_bytes
            node.disk._measure = lambda: DiskUsage(1 << 62, 1 << 62)
            node.disk.gauge._reserve = 1 << 30
            await node.disk.poll()
            assert (await write(node, 1)).committed.tid
            assert not (await status(node)).problems
            assert metric("raftstorage_node_disk_full") == 0

    asyncio.run(work())


def test_leadership_moves_to_a_node_with_free_space(tmp_path: Path) -> None:
    async def work() -> None:
        async with nodes(tmp_path, 3) as found:
            old = await leader(found)
            assert (await write(old, 1)).committed.tid
            others = [number for number in found if found[number] is not old]
            for target in others:  # free space counts for more than the longest log
                old = await leader(found)
                if old.options.node_id == target:
                    continue
                await until(partial(reaches_both, old), lambda: asyncio.sleep(0.01))
                old._peers.has_space = partial(eq, target)
                old.disk._measure = lambda: DiskUsage(10, 1 << 40)
                await old.disk.poll()
                new = await leader(found)
                assert new.options.node_id == target
                assert (await write(new, target + 1)).committed.tid
                refused = (await write(old, 99)).failure
                assert refused.reason == pb.NOT_LEADER
                assert old.driver.running, "the old leader must continue as a follower"
                old.disk._measure = lambda: DiskUsage(
                    1 << 40, 1 << 40
                )  # two full disks out of three would block the next write
                await old.disk.poll()
                await until(lambda: not new.disk._full, lambda: asyncio.sleep(0.01))  # noqa: B023

    asyncio.run(work())


def test_a_failed_transfer_is_logged(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    async def time_out(target: int, **_: object) -> int:
        raise TimeoutError

    async def work() -> None:
        async with nodes(tmp_path, 3) as found:
            old = await leader(found)
            await until(partial(reaches_both, old), lambda: asyncio.sleep(0.01))
            old.disk._measure = lambda: DiskUsage(10, 1 << 40)
            with mock.patch.object(old.driver, "transfer_leader", time_out):
                await old.disk.poll()
            assert "failed: TimeoutError" in caplog.text

    asyncio.run(work())


def test_a_leader_does_not_fill_its_followers_disks(tmp_path: Path) -> None:
    async def work() -> None:
        async with nodes(tmp_path, 3) as found:
            first = await leader(found)
            assert (await write(first, 1)).committed.tid
            followers = [node for node in found.values() if node is not first]
            for number, free, expected in ((2, 10, SpaceLevel.QUORUM_LOW), (3, 1 << 40, SpaceLevel.AMPLE)):
                for node in followers:
                    node.disk._measure = partial(DiskUsage, free, 1 << 40)
                    await node.disk.poll()
                async with asyncio.timeout(60):  # the followers report it unprompted
                    await until(lambda: first.disk.level_for_writes() is expected, lambda: asyncio.sleep(0.01))  # noqa: B023
                event = await write(first, number)
                problems = [problem for problem in (await status(first)).problems if "majority" in problem]
                if expected is SpaceLevel.QUORUM_LOW:
                    assert event.failure.reason == pb.STORAGE_FULL
                    assert problems and "free up space" in problems[0]
                else:
                    assert event.committed.tid and not problems

    asyncio.run(work())


# rocksdict raises bare Exceptions.
START = """
import sys
import rocksdict
from raftstorage.node.main import main
def full(*arguments, **named):
    raise Exception({words!r})
rocksdict.Rdict = full
sys.exit(main(["--dir", {directory!r}, "--listen", "127.0.0.1:1", "--alone"]))
"""


@pytest.mark.parametrize(
    ("message", "expected"),
    [
        ("IO error: No space left on device: While appending: MANIFEST-000012: No space left on device", 70),
        ("No space left on device (os error 28)", 70),
        ("IO error: While open a file for appending: MANIFEST-000012: Disk quota exceeded", 70),
        ("Corruption: block checksum mismatch", 3),
    ],
)
def test_a_full_disk_at_startup_is_not_reported_as_corruption(tmp_path: Path, message: str, expected: int) -> None:
    start = START.format(words=message, directory=str(tmp_path / "1"))
    run = subprocess.run([sys.executable, "-c", start], check=False, timeout=60, capture_output=True, text=True)
    assert run.returncode == expected
    assert message in run.stderr and ("not enough disk space to open the database" in run.stderr) == (
        expected == 70
    )
