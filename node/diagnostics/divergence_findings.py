"""Finds nodes that have applied different logs. Does no I/O.

Raft takes entries with the same index and term for equal. After the volumes of a majority were rolled back, a term
can repeat with other entries, and a node that was not rolled back then keeps running with other data.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from raftstorage.node.diagnostics.finding import Finding
from raftstorage.node.diagnostics.status import NodeStatus, list_replies


def check_divergence(statuses: Sequence[NodeStatus]) -> Iterator[Finding]:
    """Report nodes of one timeline whose history digests differ at the same log index.

    A missing digest, or a digest at another index, proves nothing.
    """
    nodes_by_position: dict[tuple[str, str, int], dict[bytes, set[int]]] = {}
    for reply in list_replies(statuses):
        if digest := reply.applied_history.digest:
            position = reply.cluster_id, reply.timeline_id, reply.applied_history.index
            nodes_by_position.setdefault(position, {}).setdefault(digest, set()).add(reply.node_id)
    for (_, _, index), nodes_by_digest in nodes_by_position.items():
        if len(nodes_by_digest) > 1:
            sides = " versus ".join(
                f"node{'s' if len(ids) > 1 else ''} {', '.join(map(str, ids))}"
                for ids in sorted(map(sorted, nodes_by_digest.values()))
            )
            yield Finding(
                f"nodes have applied different logs up to entry {index}, and may return different data ({sides})",
                "some volumes were rolled back, so each side may have commits that the other lacks. Stop the "
                "applications, and keep all directories (docs/operations/monitoring.md, If nodes have different "
                "logs)",
                grave=True,
            )
