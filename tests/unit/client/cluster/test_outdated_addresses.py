"""A client finds the members although an address leads to another node, a removed node or a dead machine."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import closing
from typing import Any

import pytest
from raftstorage.client.cluster.streams.replicas import Replicas
from raftstorage.proto.transport import dialing

from tests.unit.conftest import FakeCluster


def test_node_that_has_inherited_the_ip_address_of_a_member_is_rejected(
    mock_cluster: FakeCluster,
    open_storage: Callable[..., Any],
    wait_for: Callable[..., Any],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The advertised address of node 3 leads to node 2, as an outdated DNS record would."""
    outdated = mock_cluster.nodes[2].address.replace("127.0.0.1", "localhost")
    leader = mock_cluster.leader_message()
    leader.members[2].address = outdated
    for member in leader.members:
        member.ip = "127.0.0.1"
    errors: list[str] = []
    on_disconnected = Replicas.on_disconnected

    def record(self: Replicas, connection: Any, error: BaseException | None) -> None:
        errors.append(str(error))
        on_disconnected(self, connection, error)

    monkeypatch.setattr(dialing, "_ip_hints", {})
    monkeypatch.setattr(mock_cluster, "leader_message", lambda: leader)
    monkeypatch.setattr(Replicas, "on_disconnected", record)
    open_storage([mock_cluster.nodes[1].address, outdated])
    wait_for(
        lambda: f"{outdated} leads to an outdated IP address, which node 2 has now" in errors, "the rejection"
    )


def remove_member(cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """Remove node 3, which keeps running."""
    leader = cluster.leader_message()
    del leader.members[2]
    monkeypatch.setattr(cluster, "leader_message", lambda: leader)
    cluster.lead(1)


def test_a_removed_node_leads_a_new_client_to_the_members(
    mock_cluster: FakeCluster, open_storage: Callable[..., Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    remove_member(mock_cluster, monkeypatch)
    assert open_storage([mock_cluster.nodes[3].address]).new_oid()
    assert all(request.HasField("hello") for request in mock_cluster.nodes[3].seen)


@pytest.mark.parametrize("is_other_site", [False, True])
def test_the_session_with_a_removed_node_ends(
    is_other_site: bool,
    mock_cluster: FakeCluster,
    open_storage: Callable[..., Any],
    wait_for: Callable[..., Any],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    removed = mock_cluster.nodes[3]
    addresses = [removed.address, mock_cluster.nodes[1].address]
    own, other = reversed(addresses) if is_other_site else addresses
    if is_other_site:  # only the site watcher may know node 3
        monkeypatch.setattr(Replicas, "_dial_members", lambda self, leader: None)
    with closing(open_storage([own], **{"other_site": other} if is_other_site else {})):
        wait_for(lambda: removed.sessions, "the session")
        sessions = {*removed.sessions}
        remove_member(mock_cluster, monkeypatch)
        wait_for(lambda: sessions.isdisjoint(removed.sessions), "the end of the session")


def test_a_new_client_does_not_wait_for_a_dead_backend_of_its_only_address(
    mock_cluster: FakeCluster, open_storage: Callable[..., Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    """`balance` is a mock of a load balancer. It sends the first five connections to a dead machine."""
    dial, events = dialing.dial, []

    async def balance(address: dialing.SocketAddress) -> Any:
        events.append("dialed")
        if events.count("dialed") <= 5:
            try:
                await asyncio.Event().wait()
            finally:
                events.append("given up")
        return await dial(address)

    monkeypatch.setattr(dialing, "dial", balance)
    monkeypatch.setattr(dialing, "ATTEMPT_DELAY_SECONDS", 0.02)
    open_storage([mock_cluster.nodes[1].address])
    assert events[:6] == ["dialed"] * 6
