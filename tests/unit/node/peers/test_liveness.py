"""A connection between nodes is alive only while data arrives."""

from __future__ import annotations

import asyncio
import select
import socket
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
from raftstorage.node.peers import handshake, liveness, snapshots, stream
from raftstorage.node.peers.clock import ClusterClock
from raftstorage.node.peers.liveness import LivenessMonitor
from raftstorage.node.peers.snapshots import GrpcSnapshotSource
from raftstorage.node.snapshots.receiver import FetchOptions
from raftstorage.node.snapshots.sender import ServeOptions

from tests.simulation.world import World
from tests.support.polling import until
from tests.support.proxy import DIRECTIONS, Proxy
from tests.unit.node.peers.peer_nodes import Nodes, PeerNode, message, run
from tests.unit.node.snapshots import rpc

MIB = 1 << 20


def every(interval: float, until: float = 1e9, again: float = 1e9) -> Callable[[float], object]:
    """Return the progress at each time of a peer that sends at `interval`, except between `until` and `again`."""
    return lambda now: (now if now >= again else min(now, until)) // interval


@pytest.mark.parametrize(
    ("keepalive", "progress", "answers_from", "answer_seconds", "dead_by"),
    [
        pytest.param(0.5, every(0.5), 0, 0, None, id="healthy"),
        pytest.param(10, every(10.1), 0, 0, None, id="idle peer of an older release"),
        pytest.param(0.5, every(0.5, until=10), 0, 0, 13, id="stalled proxy"),
        pytest.param(10, every(10, until=10), 0, 0, 22.5, id="stalled proxy, older release"),
        pytest.param(0.5, every(0.5, until=10, again=25), 25, 0, None, id="peer is stopped and resumes"),
        pytest.param(0.5, every(0.5, until=10, again=16), 0, 2.5, None, id="peer is slow on both connections"),
        pytest.param(0.5, every(0.5, until=10), 25, 0, 26.5, id="network returns without the connection"),
        pytest.param(0.5, every(0.5, until=10), 1e9, 0, 32.5, id="peer cannot be dialled"),
    ],
)
def test_when_a_connection_is_dead(
    keepalive: float,
    progress: Callable[[float], object],
    answers_from: float,
    answer_seconds: float,
    dead_by: float | None,
) -> None:
    world = World(1)
    loop = world.new_loop("node", lambda code: None)
    died: list[float] = []

    async def probe() -> bool:
        await asyncio.sleep(answer_seconds)
        return loop.time() >= answers_from

    async def watch() -> None:
        await LivenessMonitor(keepalive, lambda: progress(loop.time()), probe).wait_until_dead()
        died.append(loop.time())

    with world.running():
        task = loop.create_task(watch())
        world.run(60, task.done)
    assert not died if dead_by is None else dead_by - 1.5 <= died[0] <= dead_by


def shorten_deadlines(monkeypatch: pytest.MonkeyPatch) -> None:
    """Divide the intervals of keepalives and of their checks by ten."""
    for module in (handshake, snapshots, stream):
        monkeypatch.setattr(module, "KEEPALIVE_SECONDS", liveness.KEEPALIVE_SECONDS / 10)
    for name in ("OVERDUE_SECONDS", "GRACE_SECONDS", "CHECK_INTERVAL_SECONDS"):
        monkeypatch.setattr(liveness, name, getattr(liveness, name) / 10)
    for name in ("STATUS_INTERVAL_SECONDS", "TIME_INTERVAL_SECONDS"):
        monkeypatch.setattr(stream, name, getattr(stream, name) / 10)


@asynccontextmanager
async def linked(
    monkeypatch: pytest.MonkeyPatch, **options: Any
) -> AsyncIterator[tuple[PeerNode, PeerNode, Proxy]]:
    """Yield two nodes, and the path through which node 1 dials node 2. Node 2's clock is an hour ahead."""
    shorten_deadlines(monkeypatch)
    one = PeerNode(1, clock=ClusterClock(1, lambda: {1, 2}), **options)
    two = PeerNode(2, clock=ClusterClock(2, lambda: {1, 2}, lambda: time.time() + 3600))
    async with Proxy(two.address) as path, Proxy(one.address) as back, Nodes(0) as nodes:
        back.max_packet_bytes = dict.fromkeys(DIRECTIONS, 0)  # only node 1 can dial
        for node in (two, one):
            await nodes.start(node, {1: back.address, 2: path.address})
        await one.reaches(two, 1)
        await two.reaches(one, 1)
        yield one, two, path


def count_replaced(*nodes: PeerNode) -> float:
    name = "raftstorage_node_peer_replaced_total"
    return sum(node.metrics.registry.get_sample_value(name, {"peer": str(3 - node.id)}) or 0 for node in nodes)


@pytest.mark.parametrize("directions", [("up", "down"), ("down",), ("up",)], ids="+".join)
def test_a_stalled_link_is_replaced(monkeypatch: pytest.MonkeyPatch, directions: tuple[str, ...]) -> None:
    monkeypatch.setattr(liveness, "MAX_SILENCE_SECONDS", 1.0)

    async def work() -> None:
        async with linked(monkeypatch) as (one, two, path):
            path.stall(*directions)
            one.transport.send(message(1, 2, 0, bytes(16 * MIB)))  # blocks the writer
            await one.reaches(two, 2)
            await two.reaches(one, 2)
            assert count_replaced(one, two) >= 1
            await until(lambda: not one.transport.problems() and not two.transport.problems())

    run(work())


def test_slow_transfers_and_stalls_of_the_process_are_not_silence(monkeypatch: pytest.MonkeyPatch) -> None:
    async def work() -> None:
        async with linked(monkeypatch) as (one, two, path):
            time.sleep(0.5)  # noqa: ASYNC251 - the stall is the fault
            path.bytes_per_second = MIB
            two.transport.send(message(2, 1, 7, bytes(MIB)))
            await until(lambda: one.got[-1].context == 7)
            assert (count_replaced(one, two), len(one.accepted)) == (0, 1)

    run(work())


def test_bytes_of_an_incomplete_message_are_reported_only_while_they_arrive() -> None:
    async def work() -> None:
        one, two = PeerNode(1), PeerNode(2)
        async with Proxy(two.address) as path, Nodes(0) as nodes:
            for node in (two, one):
                await nodes.start(node, {1: "", 2: path.address})
            await one.reaches(two, 1)
            assert not two.transport.poll_partial_message(1)
            path.bytes_per_second = MIB
            one.transport.send(message(1, 2, 7, bytes(30 * MIB)))
            for _ in range(3):
                await until(lambda: two.transport.poll_partial_message(1))
                assert not two.transport.poll_partial_message(1), "nothing has arrived since the last call"
            assert not one.transport.poll_partial_message(2)
            assert two.got[-1].context == 1
            path.bytes_per_second = 0

    run(work())


def test_a_peer_is_reported_as_gone_only_if_it_refuses_connections(monkeypatch: pytest.MonkeyPatch) -> None:
    async def work() -> None:
        gone: list[int] = []
        async with linked(monkeypatch, on_gone=gone.append) as (one, two, path):
            await path.disconnect(abort=True)
            await until(lambda: len(one.accepted) == 2)
            assert gone == []
            await two.stop()
            await until(lambda: gone)
            assert gone == [2]

    run(work())


def test_a_reset_costs_only_the_handshake_of_the_new_link(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(liveness, "OVERDUE_SECONDS", 600.0)  # a late keepalive or frame must not add a connection
    monkeypatch.setattr("raftstorage.proto.transport.dialing.ATTEMPT_DELAY_SECONDS", 60.0)

    async def work() -> None:
        async with linked(monkeypatch) as (one, _, path):
            before = path.connections
            await path.disconnect(abort=True)
            await until(lambda: len(one.accepted) == 2 and path.connections == before + 2)
            assert sum(number > before for number in path.used) == 1

    run(work())


@pytest.mark.parametrize(
    ("server", "is_gone"),
    [("refuses", True), ("exits", True), ("closes", True), ("waits", False), ("speaks first", False)],
)
def test_which_servers_count_as_gone(server: str, is_gone: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(liveness, "MAX_REFUSAL_SECONDS", 0.05 if server == "waits" else 60.0)

    async def work() -> None:
        with socket.socket() as listener:
            listener.bind(("127.0.0.1", 0))
            probe = asyncio.create_task(liveness.is_refusing_connections(f"127.0.0.1:{listener.getsockname()[1]}"))
            if server != "refuses":
                listener.listen()
                await until(lambda: select.select([listener], [], [], 0)[0])
            if server == "exits":  # the kernel closed the process's links before its listening socket
                listener.close()
            elif server in ("closes", "speaks first"):
                with listener.accept()[0] as connection:
                    connection.sendall(b"" if is_gone else b"x")
            assert await probe is is_gone

    run(work())


def test_a_path_that_drops_large_packets_carries_no_link(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftstorage.node.peers.transport.HELLO_TIMEOUT_SECONDS", 0.5)

    async def work() -> None:
        async with linked(monkeypatch) as (one, two, path):
            path.max_packet_bytes = dict.fromkeys(DIRECTIONS, 1400)
            await until(lambda: any("did not say hello" in each.text for each in one.transport.problems()))
            assert not one.transport.is_connected(2)
            assert len(one.accepted) == 1
            path.max_packet_bytes = dict.fromkeys(DIRECTIONS, MIB)
            await one.reaches(two, 2)
            assert not one.transport.problems()

    run(work())


def test_peers_exchange_their_time(monkeypatch: pytest.MonkeyPatch) -> None:
    async def work() -> None:
        async with linked(monkeypatch) as (one, two, _):
            assert one.options["clock"].report().is_disputed
            two.options["clock"].wall_clock = time.time
            await until(lambda: one.options["clock"].report().is_confirmed)

    run(work())


def test_a_problem_ends_when_a_new_member_connects_from_its_address() -> None:
    async def work() -> None:
        async with Nodes(2) as nodes:
            one, two = nodes.nodes.values()
            await nodes.connected(1, 2)
            await two.stop()
            await until(one.transport.problems)
            successor = await nodes.start(PeerNode(4, address=two.address), {1: one.address})
            await successor.reaches(one, 1)
            assert not one.transport.problems()

    run(work())


@pytest.mark.parametrize("fault", ["stalls", "slow path", "slow source"])
def test_snapshot_transfers(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fault: str) -> None:
    """Only a stalled stream is replaced, as often as it takes."""
    shorten_deadlines(monkeypatch)
    stalls = 3 if fault == "stalls" else 0
    size = (stalls * 3 + 1) * MIB
    options = FetchOptions(backoff_seconds=(0.01, 0.02), stall_seconds=600)

    async def work() -> None:
        database = rpc.write_files(tmp_path / "db", 1, size)
        async with (
            rpc.serving(tmp_path, database, ServeOptions(chunk_bytes=MIB)) as server,
            Proxy(server.address) as path,
            rpc.receiving(tmp_path / "n2", options=options) as fetcher,
        ):
            server.keepalive_seconds = 0.05
            server.checkpoint_seconds = 0.6 if fault == "slow source" else 0
            path.bytes_per_second = {"slow path": MIB, "stalls": 8 * MIB}.get(fault, 0)
            fetch = asyncio.create_task(fetcher.fetch(GrpcSnapshotSource(path.address, rpc.hello, 0.05)))
            for number in range(stalls):
                await until(lambda: len(server.peers) > number and fetcher.received > number * MIB)  # noqa: B023
                path.stall("up", "down")
            assert rpc.contents((await fetch).path) == rpc.contents(database)
            assert len(server.peers) == stalls + 1

    run(work())
