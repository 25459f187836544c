"""Mock status responses of a healthy cluster."""

from __future__ import annotations

from raftstorage.node.diagnostics.status import NodeStatus
from raftstorage.proto import admin_pb2 as pb

NOW = 1_800_000_000.0


def create_statuses(leader: int = 1, term: int = 1, down=(), voters: int = 3) -> list[NodeStatus]:
    ids = range(1, voters + 1)

    def create_reply(node: int) -> pb.StatusReply:
        return pb.StatusReply(
            node_id=node,
            role="leader" if node == leader else "follower",
            leader_id=leader,
            term=term,
            clock=NOW,
            starts=[NOW - 9000],
            installation={},
            applied_history={"index": 9, "digest": b"same"},
            databases=[{"name": "1"}, {"name": "shop", "number": 1}],
            peers=[{"node_id": i, "address": f"node-{i}:1", "connected": i not in down} for i in ids if i != node],
        )

    return [NodeStatus(f"node-{i}:1", None if i in down else create_reply(i)) for i in ids]
