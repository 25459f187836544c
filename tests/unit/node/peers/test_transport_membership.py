"""Members that join, leave and move while the nodes run, and nodes with different views of the membership."""

from __future__ import annotations

import asyncio
import random
from contextlib import AsyncExitStack
from typing import Any

import grpc
import grpc.aio
import pytest
from raftstorage.node.peers import transport
from raftstorage.proto import raft_pb2_grpc

from tests.support.polling import until
from tests.unit.node.peers.peer_nodes import Nodes, PeerNode, exchange, hello, run


def test_a_node_that_joins_is_dialled_and_answers() -> None:
    """The new node's membership is empty, and does not even include the node itself."""

    async def work() -> None:
        async with Nodes(2) as nodes:
            new = await nodes.start(PeerNode(7), {})
            nodes.transports[1].update(nodes.members | {7: new.address})
            await nodes.nodes[1].reaches(new, 1)
            new.send(1, 2)
            await until(lambda: any(each.from_node == 7 for each in nodes.got[1]))
            assert not new.transport.is_connected(2), "node 2 must not connect before it learns of the new node"
            assert [(info.node_id, info.address) for info in new.accepted] == [(1, nodes.members[1])]
            new.transport.update(nodes.members | {7: new.address})
            nodes.transports[2].update(nodes.members | {7: new.address})
            await until(lambda: new.transport.is_connected(2) and nodes.transports[2].is_connected(7))

    run(work())


def test_a_lower_id_with_an_old_membership_is_dialled_by_a_peer_with_a_message() -> None:
    async def work() -> None:
        async with Nodes(2) as nodes:
            leader = await nodes.start(PeerNode(3), nodes.members)
            await leader.reaches(nodes.nodes[1], 5)
            nodes.nodes[1].send(3, 6)  # even though it could not dial that peer
            await until(lambda: leader.got)
            assert not nodes.transports[2].is_connected(3), "node 2 must not connect, since it has nothing to send"
            assert "3" in nodes.nodes[1].connected_labels()
            await leader.stop()
            await until(lambda: not nodes.transports[1].is_connected(3))
            assert "3" not in nodes.nodes[1].connected_labels(), (
                "the metrics of a non-member must be removed when it disconnects"
            )

    run(work())


def test_the_last_messages_to_a_node_that_left_arrive_and_then_its_link_ends() -> None:
    async def work() -> None:
        async with Nodes(3) as nodes:
            await nodes.connected(1, 2, 3)
            for leaver, others in ((1, (2, 3)), (3, (2,))):
                for node in others:
                    nodes.nodes[node].send(leaver, 8)
                    nodes.transports[node].update({other: nodes.members[other] for other in others})
                    nodes.nodes[node].send(leaver, 9)
                gone = nodes.nodes[leaver]
                links = {node: nodes.transports[node]._links[leaver] for node in others}
                for node in others:
                    await until(
                        lambda node=node, gone=gone: [m.context for m in gone.got if m.from_node == node] == [8, 9]
                    )
                for link in links.values():
                    await link.closing.wait()
                await gone.stop()
                for node in others:
                    await until(lambda node=node, leaver=leaver: not nodes.transports[node].is_connected(leaver))
                    assert str(leaver) not in nodes.nodes[node].connected_labels()
                    tasks = nodes.transports[node]._tasks
                    await until(
                        lambda leaver=leaver, tasks=tasks: (
                            not any(each.get_name().endswith(f"-{leaver}") for each in tasks)
                        )
                    )
            assert nodes.transports[2].problems() == []

    run(work())


def test_a_node_that_comes_back_in_time_keeps_its_link() -> None:
    async def work() -> None:
        async with Nodes(2) as nodes:
            await nodes.connected(1, 2)
            one = nodes.transports[1]
            link = one._links[2]
            one.update({1: nodes.members[1]})
            (timer,) = one._leaving.values()
            one.update(nodes.members)
            assert timer.cancelled() and one._links[2] is link and not link.closing.is_set()
            link.closing.set()
            await until(lambda: one._links.get(2) not in (None, link))  # it is dialled again

    run(work())


def test_a_changed_address_is_used() -> None:
    async def work() -> None:
        async with Nodes(2) as nodes:
            await nodes.connected(1, 2)
            elsewhere = PeerNode(2)
            moved = nodes.members | {2: elsewhere.address}
            link = nodes.transports[1]._links[2]
            nodes.transports[1].update(moved)
            await nodes.nodes[1].reaches(nodes.nodes[2], 1)
            assert nodes.transports[1]._links[2] is link, "a working link must survive an address change"
            await nodes.nodes[2].stop()
            await nodes.start(elsewhere, moved)
            await nodes.nodes[1].reaches(elsewhere, 2)
            await until(lambda: len(nodes.transports[1]._tasks) == 1)  # the dialer of the old address has ended

    run(work())


def test_a_member_whose_address_is_not_known_dials() -> None:
    async def work() -> None:
        async with Nodes(1) as nodes:
            new = await nodes.start(PeerNode(2), nodes.members)
            one = nodes.transports[1]
            one.update({1: nodes.members[1], 2: ""})
            nodes.nodes[1].send(2, 1)
            assert not one._tasks
            await new.reaches(nodes.nodes[1], 2)
            one.update({1: nodes.members[1], 2: new.address})
            assert len(one._tasks) == 1 and one.is_connected(2)
            one.update({1: nodes.members[1], 2: ""})
            await until(lambda: not one._tasks)

    run(work())


def test_a_node_is_not_dialled_at_its_old_address() -> None:
    """Node 4 took over the address of node 2, which was lost: both are members for a while."""

    async def work() -> None:
        async with Nodes(1) as nodes:
            new = PeerNode(4)
            members = nodes.members | {2: new.address, 4: new.address}
            await nodes.start(new, members)
            nodes.transports[1].update(members)
            await nodes.nodes[1].reaches(new, 1)
            await until(lambda: nodes.transports[1].problems())
            (problem,) = nodes.transports[1].problems()
            assert (problem.node_id, problem.kind) == (2, "node")
            assert "is for node 2, but this is node 4" in problem.text
            nodes.transports[1].update(nodes.members | {4: new.address})
            assert nodes.transports[1].problems() == []
            assert nodes.transports[1].is_connected(4)

    run(work())


def test_links_to_non_members_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transport, "MAX_NON_MEMBER_LINKS", 2)

    async def work() -> None:
        async with Nodes(2) as nodes, AsyncExitStack() as stack:
            streams: list[Any] = []
            for node in (7, 8):
                channel = await stack.enter_async_context(grpc.aio.insecure_channel(nodes.members[1]))
                streams.append(raft_pb2_grpc.PeersStub(channel).Exchange())
                await streams[-1].write(hello(node, 1))
                assert (await streams[-1].read()).hello.node_id == 1
            _answers, code, message = await exchange(nodes.members[1], hello(9, 1))
            assert (code, message) == (
                grpc.StatusCode.RESOURCE_EXHAUSTED,
                "node 9 is not a known member, and 2 other non-members are already connected",
            )
            await nodes.connected(1, 2)  # a member is not counted
            streams[0].cancel()
            await until(lambda: not nodes.transports[1].is_connected(7))
            again = await stack.enter_async_context(grpc.aio.insecure_channel(nodes.members[1]))
            call = raft_pb2_grpc.PeersStub(again).Exchange()
            await call.write(hello(9, 1))
            assert (await call.read()).hello.node_id == 1

    run(work())


def test_links_converge_after_random_changes() -> None:
    """The nodes' memberships differ and change constantly. Finally, all nodes get the same membership."""

    async def work() -> None:
        rng = random.Random(1)
        async with Nodes(4) as nodes:
            members = nodes.members
            for step in range(300):
                node = rng.choice(list(nodes.nodes.values()))
                known = rng.sample(sorted(members), rng.randint(0, 4))
                node.transport.update({each: members[each] for each in known})
                node.send(rng.randint(1, 4), step)
                if rng.random() < 0.2:
                    await asyncio.sleep(rng.random() / 20)
            for node in nodes.nodes.values():
                node.transport.update(members)
            await nodes.connected(1, 2, 3, 4)
            for node in nodes.nodes.values():
                for other in nodes.nodes.values():
                    if node is not other:
                        await node.reaches(other, 1000)
            for one in members:
                for two in range(one + 1, 5):
                    await until(lambda one=one, two=two: one_stream(nodes, one, two))
            assert not any(node.transport._leaving for node in nodes.nodes.values())

    run(work())


def one_stream(nodes: Nodes, one: int, two: int) -> bool:
    """Return whether the two nodes use the two ends of the same stream."""
    first, second = nodes.transports[one]._links.get(two), nodes.transports[two]._links.get(one)
    return first is not None and second is not None and first.dialled != second.dialled
