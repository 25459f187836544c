"""Two nodes run on copies of one directory. The cluster keeps the copy that it saw first."""

from __future__ import annotations

import asyncio
import shutil
from pathlib import Path
from typing import NoReturn
from unittest import mock

import pytest
from raftstorage.node.datadir.identity import DirectoryError
from raftstorage.node.datadir.startup import CLONE_TERM_GAP
from raftstorage.node.node import Node
from raftstorage.node.options import NodeOptions
from raftstorage.node.versions import VERSIONS
from raftstorage.ops.local import free_ports

from tests.support.polling import until

pytestmark = pytest.mark.integration


@pytest.mark.parametrize("number", [1, 3], ids=["dialing node", "dialed node"])
def test_a_copy_of_a_running_node_exits_and_changes_nothing(tmp_path: Path, number: int) -> None:
    *listen, elsewhere = (f"127.0.0.1:{port}" for port in free_ports(4))
    members = dict(enumerate(listen, 1))
    ended: list[BaseException] = []

    def fatal(error: BaseException) -> NoReturn:
        ended.append(error)
        raise RuntimeError("the node ended")

    def new(node: int, directory: str, address: str) -> Node:
        return Node(
            NodeOptions(node, tmp_path / directory, members, advertise=address, tick_ms=20, may_rejoin=False),
            fatal=fatal,
        )

    async def work() -> None:
        nodes = {node: new(node, str(node), address) for node, address in members.items()}
        others = [node for other, node in nodes.items() if other != number]
        for node in nodes.values():
            await node.start()
        await until(lambda: all(node.driver.membership.level == VERSIONS.level for node in others))
        await nodes[number].stop()
        await until(lambda: not any(node._peers.is_connected(number) for node in others))
        shutil.copytree(tmp_path / str(number), tmp_path / "copy")
        nodes[number] = new(number, str(number), members[number])
        await nodes[number].start()
        await until(lambda: all(node._peers.is_connected(number) for node in others))
        before = [node.driver.membership for node in others]
        copy = new(number, "copy", elsewhere)
        await copy.start()
        await until(lambda: ended)
        await copy.stop()
        assert isinstance(ended[0], DirectoryError)
        message = f"node {number} started from a copy of its directory, and another copy has run since"
        assert message in str(ended[0])
        assert [node.driver.membership for node in others] == before
        assert any("another copy" in problem for node in others for problem in node._problems())
        for node in others:
            peer = node._peers.peer_info(number)
            assert peer is None or peer.address == members[number]
        for node in nodes.values():
            await node.stop()

    asyncio.run(work())


def test_a_node_that_starts_from_a_copy_leads_in_an_unused_term(tmp_path: Path) -> None:
    """Regression test: leaders before and after a restore shared a term, and wrote indistinguishable entries."""

    async def term_of(directory: str) -> int:
        node = Node(NodeOptions(1, tmp_path / directory, {1: address}, tick_ms=20), fatal=end)
        await node.start()
        await until(lambda: node.driver.is_ready_leader)
        await node.stop()
        return node.driver.term

    def end(error: BaseException) -> NoReturn:
        raise AssertionError(error)

    (port,) = free_ports(1)
    address = f"127.0.0.1:{port}"
    assert asyncio.run(term_of("node")) == 1
    shutil.copytree(tmp_path / "node", tmp_path / "copy")
    assert asyncio.run(term_of("node")) == 2
    # The copy must still count as one if its first start ends before the term is saved.
    with (
        mock.patch("raftstorage.node.node.skip_terms", side_effect=OSError("mock")),
        pytest.raises(OSError, match="mock"),
    ):
        asyncio.run(term_of("copy"))
    assert asyncio.run(term_of("copy")) == 1 + CLONE_TERM_GAP + 1
    assert asyncio.run(term_of("copy")) == 1 + CLONE_TERM_GAP + 2
