"""Reports a machine whose loss would leave no majority of the voters. Does no I/O."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from raftstorage.node.diagnostics.finding import Finding
from raftstorage.node.diagnostics.installation import Adviser
from raftstorage.node.diagnostics.status import NodeStatus, find_current_reply, list_replies, list_voters

#: Fewer voters survive no loss, wherever they run.
MIN_REDUNDANT_VOTERS = 3


def check_machines(statuses: Sequence[NodeStatus]) -> Iterator[Finding]:
    """Yield an advisory finding for each such machine. A voter whose machine is unknown counts for none."""
    current = find_current_reply(statuses)
    voters = list_voters(current)
    if len(voters) < MIN_REDUNDANT_VOTERS:
        return
    by_machine: dict[str, set[int]] = {}
    for reply in list_replies(statuses):
        if reply.installation.machine and reply.cluster_id == current.cluster_id and reply.node_id in voters:
            by_machine.setdefault(reply.installation.machine, set()).add(reply.node_id)
    advice = Adviser.from_statuses(statuses).choose(
        "move voters to other machines, one at a time",
        chart="give each voter a machine of its own, and keep it there with the value separateMachines "
        "(docs/operations/kubernetes-operations.md, Keep voters on different machines)",
    )
    for machine, nodes in sorted(by_machine.items()):
        if len(voters - nodes) <= len(voters) // 2:
            yield Finding(
                f"the machine {machine} holds {len(nodes)} of {len(voters)} voters "
                f"(nodes {', '.join(map(str, sorted(nodes)))}), so its loss would stop writes",
                advice,
                advisory=True,
            )
