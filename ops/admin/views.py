"""Says whose view of the cluster a command shows. Only a leader with a quorum speaks for the cluster."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from raftstorage.node.diagnostics.status import NodeStatus, find_current_reply, has_quorum, leader_of


def view_as_json(statuses: Sequence[NodeStatus]) -> dict[str, Any] | None:
    """Return which node's response describes the databases and jobs, or None if no node has responded."""
    source = find_current_reply(statuses)
    address = next((each.address for each in statuses if each.reply is source), None)
    if address is None:
        return None
    is_confirmed = leader_of(statuses) is not None and has_quorum(statuses)
    return {"node_id": source.node_id, "address": address, "confirmed": is_confirmed}


def describe_unconfirmed_view(statuses: Sequence[NodeStatus]) -> str:
    """Return a warning that names the node whose view is shown, or "" if that is the cluster's view."""
    view = view_as_json(statuses)
    if view is None or view["confirmed"]:
        return ""
    return (
        f"no leader with a quorum responds, so this is the view of node {view['node_id']} at {view['address']}, "
        "which may be outdated"
    )
