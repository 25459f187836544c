"""What a drill says about nodes that give no status, or have not caught up."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest
from raftstorage.node.diagnostics.status import NodeStatus
from raftstorage.ops.admin.polling import StatusClient
from raftstorage.ops.drills.target import query_state, transfer_leadership
from raftstorage.ops.output.errors import CommandError
from raftstorage.proto import admin_pb2 as pb


def test_a_denied_drill_is_told_that_it_was_denied(monkeypatch: pytest.MonkeyPatch) -> None:
    denial = NodeStatus("127.0.0.1:1", None, "no role", denied=True)
    monkeypatch.setattr(StatusClient, "query", lambda self, timeout: [denial])  # a mock of the node's response
    target: Any = SimpleNamespace(nodes=lambda: {"db-0": denial.address})
    assert query_state(target).problems == ("db-0 denied access (no role)",)
    with pytest.raises(CommandError, match="db-0 denied access"):
        transfer_leadership(target, "db-0")


@pytest.mark.parametrize(
    ("applied_index", "lag_seconds", "problems"),
    [
        (20_001, 0, ()),
        (19_000, 0, ()),
        (18_999, 0, ("db-2 has not applied 1,001 log entries yet",)),
        (20_000, 0.6, ("db-2 is 0.6 s behind",)),
    ],
)
def test_a_follower_has_caught_up_once_it_has_received_and_applied_the_log(
    monkeypatch, applied_index, lag_seconds, problems
):
    common = {"term": 3, "leader_id": 1, "commit_index": 20_000}
    peer = {"node_id": 2, "connected": True, "lag_seconds": lag_seconds}
    replies = [
        pb.StatusReply(node_id=1, role="leader", applied_index=20_000, peers=[peer], **common),
        pb.StatusReply(node_id=2, role="follower", applied_index=applied_index, **common),
    ]
    statuses = [NodeStatus(f"127.0.0.1:{reply.node_id}", reply) for reply in replies]
    monkeypatch.setattr(StatusClient, "query", lambda self, timeout: statuses)  # a mock of the nodes' responses
    target = SimpleNamespace(nodes=lambda: {"db-1": statuses[0].address, "db-2": statuses[1].address})
    assert query_state(target).problems == problems
