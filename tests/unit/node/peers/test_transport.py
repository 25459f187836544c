"""Streams between nodes, over real sockets."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence
from typing import Any

import grpc
import grpc.aio
import pytest
from raftstorage.node.peers.handshake import Handshaker
from raftstorage.node.peers.stream import MAX_BATCH_BYTES, MAX_QUEUE_BYTES, MAX_QUEUE_MESSAGES, Link, Outbox
from raftstorage.proto import raft_pb2 as pb
from raftstorage.proto import raft_pb2_grpc
from raftstorage.proto.transport.calls import Call

from tests.support.polling import until
from tests.unit.node.peers.peer_nodes import Nodes, PeerNode, exchange, hello, message, run


def test_all_pairs_connect_and_keep_order() -> None:
    async def work() -> None:
        async with Nodes(3) as nodes:
            await nodes.connected(1, 2, 3)
            for sender in (1, 2, 3):
                for to in {1, 2, 3} - {sender}:
                    for context in range(1000):
                        nodes.transports[sender].send(message(sender, to, context))
            for node, got in nodes.got.items():
                await until(lambda got=got: len(got) == 2000)
                for sender in {1, 2, 3} - {node}:
                    assert [each.context for each in got if each.from_node == sender] == list(range(1000))

    run(work())


def test_an_entry_larger_than_a_batch_gets_through() -> None:
    async def work() -> None:
        async with Nodes(2) as nodes:
            await nodes.connected(1, 2)
            data = bytes(MAX_BATCH_BYTES + 1_000_000)
            nodes.transports[1].send(message(1, 2, 1, data))
            nodes.transports[1].send(message(1, 2, 2))
            await until(lambda: len(nodes.got[2]) == 2)
            assert nodes.got[2][0].entries[0].data == data

    run(work())


def test_a_peer_reconnects_after_downtime() -> None:
    async def work() -> None:
        async with Nodes(2) as nodes:
            await nodes.connected(1, 2)
            for link in list(nodes.transports[2]._links.values()):
                link.closing.set()
            await until(lambda: not nodes.transports[1].is_connected(2))
            nodes.transports[1].send(message(1, 2, 1))  # dropped without blocking
            await nodes.connected(1, 2)
            nodes.transports[1].send(message(1, 2, 2))
            await until(lambda: nodes.got[2])
            assert [each.context for each in nodes.got[2]] == [2]
            sample = nodes.nodes[1].metrics.registry.get_sample_value
            assert sample("raftstorage_node_peer_connected", {"peer": "2"}) == 1

    run(work())


@pytest.mark.parametrize("error", [asyncio.InvalidStateError("RPC already finished."), OSError("unheard of")])
def test_a_dialer_survives_any_error(error: Exception, monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression test: a write to a closed stream killed the dialer, so one more failure left no leader."""
    broken = asyncio.Event()

    async def work() -> None:
        write = Link._write

        async def fail_once(self: Link, stream: Any, first: Any) -> None:
            if self.dialled and not broken.is_set():
                broken.set()
                raise error
            await write(self, stream, first)

        monkeypatch.setattr(Link, "_write", fail_once)
        nodes = Nodes(2, errors=isinstance(error, OSError))
        async with nodes:
            await broken.wait()
            await nodes.connected(1, 2)
            for sender, to in ((1, 2), (2, 1)):
                await until(
                    lambda sender=sender, to=to: (
                        nodes.transports[sender].send(message(sender, to, 7)) or nodes.got[to]
                    )
                )

    run(work())


def test_a_newer_stream_replaces_the_older() -> None:
    async def work() -> None:
        async with Nodes(2) as nodes:
            await nodes.connected(1, 2)
            older = nodes.transports[2]._links[1]
            async with grpc.aio.insecure_channel(nodes.members[2]) as channel:
                call = raft_pb2_grpc.PeersStub(channel).Exchange()
                await call.write(hello(1, 2))
                response = await call.read()
                assert response.hello.node_id == 2
                assert older.closing.is_set()
                await call.write(
                    pb.PeerBatch(messages=[pb.RaftMessage(type=7, from_node=1, to_node=2, context=77)])
                )
                await until(lambda: nodes.got[2])
                call.cancel()
            assert nodes.got[2][0].context == 77

    run(work())


@pytest.mark.parametrize(
    ("first", "code", "message"),
    [
        (hello(1, 2, protocol_version=99), grpc.StatusCode.UNIMPLEMENTED, "supports 99, node 2 supports"),
        (hello(1, 2, cluster_id="f" * 32), grpc.StatusCode.FAILED_PRECONDITION, "to cluster 'ffff"),
        (hello(1, 3), grpc.StatusCode.FAILED_PRECONDITION, "this is node 2"),
        (hello(0, 2), grpc.StatusCode.FAILED_PRECONDITION, "node id 0"),
        (hello(1 << 63, 2), grpc.StatusCode.FAILED_PRECONDITION, "node id 9223372036854775808"),
        (hello(2, 2), grpc.StatusCode.FAILED_PRECONDITION, "connected to itself"),
        (hello(1, 2, instance="xyz"), grpc.StatusCode.FAILED_PRECONDITION, "32 lower-case hexadecimal"),
        (
            hello(1, 2, address="nowhere"),
            grpc.StatusCode.FAILED_PRECONDITION,
            "'nowhere' of node 1 is not HOST:PORT",
        ),
        (hello(1, 2, address="a:0"), grpc.StatusCode.FAILED_PRECONDITION, "not HOST:PORT"),
        (pb.PeerBatch(), grpc.StatusCode.FAILED_PRECONDITION, "only a hello"),
    ],
)
def test_an_invalid_hello_is_refused(first: pb.PeerBatch, code: grpc.StatusCode, message: str) -> None:
    async def work() -> None:
        async with Nodes(3) as nodes:
            responses, ended, details = await exchange(nodes.members[2], first)
            assert (responses, ended) == ([], code)
            assert message in details
            assert nodes.got[2] == []

    run(work())


def test_a_hello_for_the_previous_node_at_this_address_is_not_a_problem_of_a_connected_peer() -> None:
    async def scenario() -> None:
        old, new = PeerNode(1), PeerNode(7)
        await new.start({1: "", 4: new.address, 7: new.address})
        await old.start({1: old.address, 4: new.address})
        new.send(4, 1)
        # from both peers, and from its own dial to node 4
        await until(lambda: len(new.transport._problems.current()) == 3)
        assert "is for node 4, but this is node 7" in new.transport.problems()[0].text
        for node in (old, new):
            node.transport.update({1: old.address, 7: new.address})
        await until(lambda: new.transport.is_connected(1))
        assert new.transport.problems() == []
        await old.stop()
        await new.stop()

    run(scenario())


def test_two_clusters_refuse_each_other_and_log_it_once(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftstorage.node.peers.transport.REFUSED_BACKOFF_SECONDS", (0.01, 0.01))

    async def work() -> None:
        check, tries, fourth = Handshaker.read, [], asyncio.Event()

        def counted(self: Handshaker, *arguments: Any, **more: Any) -> Any:
            tries.append(arguments)
            if len(tries) == 4:
                fourth.set()
            return check(self, *arguments, **more)

        monkeypatch.setattr(Handshaker, "read", counted)
        async with Nodes(2, {2: {"cluster_id": "f" * 32}}) as nodes:
            await fourth.wait()
            assert not nodes.transports[1].is_connected(2)
            problem = nodes.transports[1].problems()[0]
            assert (problem.node_id, problem.kind, problem.refused_us) == (2, "cluster", True)
            assert nodes.nodes[1].refused == [problem]
            problem = nodes.transports[2].problems()[0]
            assert (problem.node_id, problem.kind, problem.refused_us) == (1, "cluster", False)
            assert nodes.nodes[2].refused == []

    with caplog.at_level(logging.WARNING):
        run(work())
    texts = [record.getMessage() for record in caplog.records]
    refused = [text for text in texts if text.startswith("peer 2: ") and "FAILED_PRECONDITION" in text]
    assert len(refused) == 1, texts
    assert len([text for text in texts if text.startswith("peer 1: ")]) == 1, texts


def test_messages_for_another_stream_do_not_reach_the_core() -> None:
    async def work() -> None:
        async with Nodes(3) as nodes:
            wire = [
                pb.RaftMessage(type=7, from_node=3, to_node=2, context=1),
                pb.RaftMessage(type=7, from_node=1, to_node=3, context=2),
                pb.RaftMessage(type=55, from_node=1, to_node=2, context=3),  # type: ignore[arg-type]
                pb.RaftMessage(type=7, from_node=1, to_node=2, context=4),
            ]
            await nodes.transports[1].stop()
            responses, code, _ = await exchange(nodes.members[2], hello(1, 2), pb.PeerBatch(messages=wire))
            assert code is grpc.StatusCode.OK
            assert responses[0].hello.node_id == 2
            assert [each.context for each in nodes.got[2]] == [4]

    run(work())


def test_a_full_outbox_drops_and_never_grows() -> None:
    async def work() -> None:
        box = Outbox()
        assert all(box.put(message(1, 2, n)) for n in range(MAX_QUEUE_MESSAGES))
        assert not box.put(message(1, 2, 0))
        assert len(box.take()) == MAX_QUEUE_MESSAGES
        big = message(1, 2, 0, bytes(MAX_QUEUE_BYTES // 4))
        taken = [box.put(big) for _ in range(5)]
        assert taken == [True, True, True, False, False]
        assert box.put(message(1, 2, 0))
        sizes = [len(box.take()) for _ in range(4)]
        assert sizes == [1, 1, 1, 1]
        assert box.put(message(1, 2, 0, bytes(MAX_QUEUE_BYTES + 1))), (
            "an empty queue must accept a message of any size"
        )

    run(work())


def test_dropped_messages_are_counted(monkeypatch: pytest.MonkeyPatch) -> None:
    async def work() -> None:
        async with Nodes(2) as nodes:
            await nodes.connected(1, 2)
            monkeypatch.setattr(Call, "is_writable", False)  # as if the network were blocked
            batch: Sequence[int] = range(MAX_QUEUE_MESSAGES + 10)
            for context in batch:  # all in one loop iteration, so nothing is sent meanwhile
                nodes.transports[1].send(message(1, 2, context))
            sample = nodes.nodes[1].metrics.registry.get_sample_value
            assert sample("raftstorage_node_peer_dropped_total", {"peer": "2"}) == 10
            await until(lambda: len(nodes.got[2]) == MAX_QUEUE_MESSAGES)

    run(work())
