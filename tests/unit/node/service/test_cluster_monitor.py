"""The cluster monitor: which nodes it polls, how often, and which details it shows."""

from __future__ import annotations

import asyncio
import json
from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any

import grpc
import grpc.aio
import pytest
from raftstorage.node.diagnostics.overview import HIDDEN_ADDRESS
from raftstorage.node.service.admin import cluster_monitor
from raftstorage.node.service.admin.cluster_monitor import ClusterMonitor
from raftstorage.proto import admin_pb2 as pb

from tests.support.polling import until

MEMBERS = {1: "n1:7441", 2: "n2:7441", 3: "n3:7441"}


def status(node_id: int) -> pb.StatusReply:
    reply = pb.StatusReply(node_id=node_id, role="leader" if node_id == 1 else "follower", leader_id=1, term=4)
    reply.subscribers.add(name="n9:7441/backup", test_restore_problem="n9:7441 is <b>away</b>")
    reply.timeline_id, reply.problems[:] = "ab" * 16, [f"n9:7441 is <b>away</b> from {node_id}"]
    client = pb.Client(id="ab" * 16, name="abab", host="n7:7441")
    reply.held_locks.add(client=client, user="abab", seconds=9, waiting=1, class_name="abab")
    reply.contended.add(class_name="abab", conflicts=1000, share=0.9)
    reply.databases.add(name="1", subscribers=reply.subscribers).contended.add(class_name="abab")
    reply.databases[0].blocking_commits.add(client=client, phase="resend", waiting=1, wait_seconds=9)
    for peer in MEMBERS.keys() - {node_id}:
        reply.peers.add(node_id=peer, address=MEMBERS[peer], connected=True)
    return reply


class FakePeers:
    """Fakes the other nodes. Those in `silent` never respond."""

    def __init__(self) -> None:
        self.queries: Counter[str] = Counter()
        self.connections: Counter[str] = Counter()
        self.replies = {address: status(node) for node, address in MEMBERS.items()}
        self.silent: set[str] = set()
        self.refuse: set[str] = set()

    @asynccontextmanager
    async def admin_at(self, address: str) -> AsyncIterator[Any]:
        self.connections[address] += 1
        others = self

        class Stub:
            async def Status(self, request: pb.StatusRequest, timeout: float) -> pb.StatusReply:  # noqa: ASYNC109
                assert request.activity
                others.queries[address] += 1
                if address in others.silent:
                    await asyncio.Event().wait()
                if address in others.refuse:
                    metadata = grpc.aio.Metadata()
                    unavailable = grpc.StatusCode.UNAVAILABLE
                    raise grpc.aio.AioRpcError(unavailable, metadata, metadata, f"no way to {address}")
                return others.replies[address]

        yield Stub()


def run_with_monitor(
    monkeypatch: pytest.MonkeyPatch, work: Callable[[ClusterMonitor, FakePeers], Any], *, show_details: bool = True
) -> None:
    """Run `work` with a monitor on node 1."""
    others = FakePeers()
    monkeypatch.setattr(cluster_monitor, "connect_admin", others.admin_at)

    async def own() -> pb.StatusReply:
        return status(1)

    async def run() -> None:
        watcher = ClusterMonitor(1, own, lambda: MEMBERS, show_details=show_details)
        try:
            await work(watcher, others)
        finally:
            await watcher.stop()

    asyncio.run(run())


def test_each_node_is_polled_once_however_many_pages_are_open(monkeypatch: pytest.MonkeyPatch) -> None:
    async def work(watcher: ClusterMonitor, others: FakePeers) -> None:
        seen = await asyncio.gather(*(watcher.get_document() for _ in range(10)))
        assert len(set(seen)) == 1
        document = json.loads(seen[0])
        assert [row["cells"][1:3] for row in document["rows"]] == [
            ["n1:7441", "leader"], ["n2:7441", "follower"], ["n3:7441", "follower"],
        ]  # fmt: skip
        assert await asyncio.to_thread(watcher.document) == seen[0]
        assert others.queries == {"n2:7441": 1, "n3:7441": 1}

    run_with_monitor(monkeypatch, work)


def test_a_hung_or_failing_node_delays_no_other_node(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cluster_monitor, "FIRST_RESPONSE_SECONDS", 0.01)
    monkeypatch.setattr(cluster_monitor, "POLL_INTERVAL_SECONDS", 0.01)

    async def work(watcher: ClusterMonitor, others: FakePeers) -> None:
        others.silent, others.refuse = {"n2:7441"}, {"n3:7441"}
        seen = json.loads(await watcher.get_document())
        assert [row["cells"][2] for row in seen["rows"]] == ["leader", "waiting", "no answer"]
        assert [each["advisory"] for each in seen["findings"] if "n2:7441" in each["text"]] == [True]
        others.refuse.clear()
        await until(lambda: others.connections["n3:7441"] > 1)
        async with asyncio.timeout(60):
            while json.loads(await watcher.get_document())["rows"][2]["cells"][2] != "follower":
                pass

    run_with_monitor(monkeypatch, work)


def test_only_members_are_polled_and_only_while_a_page_is_open(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cluster_monitor, "POLL_INTERVAL_SECONDS", 0.0)

    async def work(watcher: ClusterMonitor, others: FakePeers) -> None:
        await watcher.get_document()
        monkeypatch.delitem(MEMBERS, 3)
        await watcher.get_document()
        assert {address for _, address in watcher._pollers} == {"n2:7441"}
        monkeypatch.setattr(cluster_monitor, "IDLE_TIMEOUT_SECONDS", 0.0)
        await watcher.get_document()
        await until(lambda: not watcher._pollers)
        monkeypatch.setattr(cluster_monitor, "IDLE_TIMEOUT_SECONDS", 60.0)
        assert [row["cells"][0] for row in json.loads(await watcher.get_document())["rows"]] == ["1", "2"]

    run_with_monitor(monkeypatch, work)


def test_without_details_the_document_has_only_numbers(monkeypatch: pytest.MonkeyPatch) -> None:
    async def work(watcher: ClusterMonitor, others: FakePeers) -> None:
        others.refuse = {"n3:7441"}
        text = (await watcher.get_document()).decode()
        assert "7441" not in text
        assert "away</b>" not in text
        assert "abab" not in text
        document = json.loads(text)
        assert document["title"] == "node 1 leads, term 4"
        assert [row["cells"][:3] for row in document["rows"]] == [
            ["1", HIDDEN_ADDRESS, "leader"], ["2", HIDDEN_ADDRESS, "follower"], ["3", HIDDEN_ADDRESS, "no answer"],
        ]  # fmt: skip
        found = [each["text"] for each in document["findings"]]
        assert "node 3 does not respond (UNAVAILABLE)" in found
        assert "a subscriber could not be restored (run `raftstorage status` for details)" in found
        assert "a client has held very many objects for 9 s, and 1 transaction waits for it" in found

    run_with_monitor(monkeypatch, work, show_details=False)


@pytest.mark.parametrize("show_details", [True, False])
@pytest.mark.parametrize(
    ("connections", "is_blamed"),
    [
        pytest.param([(3, False)], False, id="to the dead node"),
        pytest.param([(3, True), (3, False)], True, id="a refusal by the dead node"),
        pytest.param([(1, False), (3, False)], True, id="to a running node"),
        pytest.param([(0, False), (3, False)], True, id="to an unknown peer"),
    ],
)
def test_a_node_is_not_blamed_for_its_connection_to_a_dead_node(
    monkeypatch: pytest.MonkeyPatch, connections: list[tuple[int, bool]], is_blamed: bool, show_details: bool
) -> None:
    async def work(watcher: ClusterMonitor, others: FakePeers) -> None:
        others.refuse = {"n3:7441"}
        reply = others.replies["n2:7441"]
        reply.ClearField("problems")
        for number, (peer, is_refusal) in enumerate(connections):
            reply.problems.append(text := f"error {number} at n{peer}:7441")
            reply.connection_problems.add(text=text, node_id=peer, is_refusal=is_refusal)
        document = await watcher.get_document()
        assert sum(each["text"].startswith("node 2:") for each in json.loads(document)["findings"]) == is_blamed
        assert show_details or b":7441" not in document

    run_with_monitor(monkeypatch, work, show_details=show_details)
