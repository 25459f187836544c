"""A client does not accept another node in place of a member whose IP address has changed."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
from raftstorage.client.cluster.streams.replicas import Replicas
from raftstorage.proto.transport import dialing

from tests.unit.conftest import FakeCluster


def test_node_that_has_inherited_the_ip_address_of_a_member_is_rejected(
    cluster: FakeCluster,
    open_storage: Callable[..., Any],
    wait_for: Callable[..., Any],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The advertised address of node 3 leads to node 2, as an outdated DNS record would."""
    outdated = cluster.nodes[2].address.replace("127.0.0.1", "localhost")
    leader = cluster.leader_message()
    leader.members[2].address = outdated
    for member in leader.members:
        member.ip = "127.0.0.1"
    errors: list[str] = []
    on_disconnected = Replicas.on_disconnected

    def record(self: Replicas, connection: Any, error: BaseException | None) -> None:
        errors.append(str(error))
        on_disconnected(self, connection, error)

    monkeypatch.setattr(dialing, "_ip_hints", {})
    monkeypatch.setattr(cluster, "leader_message", lambda: leader)
    monkeypatch.setattr(Replicas, "on_disconnected", record)
    open_storage([cluster.nodes[1].address, outdated])
    wait_for(
        lambda: f"{outdated} leads to an outdated IP address, which node 2 has now" in errors, "the rejection"
    )
