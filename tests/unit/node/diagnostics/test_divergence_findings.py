"""`status` reports nodes that have applied different logs, but only with proof."""

from __future__ import annotations

import pytest
from raftstorage.node.diagnostics.findings import assess_health, diagnose
from raftstorage.node.diagnostics.status import NodeStatus
from raftstorage.node.engine.databases import Databases
from raftstorage.node.service.admin.applied_history import describe_applied_history
from raftstorage.proto import EPOCHS_LEVEL
from raftstorage.proto.admin_pb2 import StatusReply
from raftstorage.proto.storage_pb2 import Command

from tests.support.engine_commands import change, in_fragments
from tests.support.memory_store import MemoryStore
from tests.unit.node.engine.catalog_commands import apply, create, drop, enable_databases, to

CREATE, DROP = create("named"), drop("named")


def apply_log(log: str) -> Databases:
    """Apply a log. A letter is a leader's id, a digit a commit in that database, "-" a no-op, "!" a restart.

    "/" drops the named database. With "^", a node that has applied only "A01" installs a snapshot and continues.
    """
    store = MemoryStore()
    databases = enable_databases(Databases(store), EPOCHS_LEVEL)
    apply(databases, CREATE)
    for step in log:
        if step == "!":
            databases = Databases(store)
        elif step == "^":
            databases = apply_log("A01")
            databases.replace_store(store)
        elif step == "/":
            apply(databases, DROP)
        elif step.isdigit():
            tid = databases.applied_index
            commands = in_fragments(tid.to_bytes(16), tid, change(tid))
            assert apply(databases, *(to(1, commands) if step == "1" else commands))[0].tid
        else:
            apply(databases, b"" if step == "-" else Command(leader_id=step.encode() * 16).SerializeToString())
    return databases


def cluster(logs: str) -> list[NodeStatus]:
    """Return mock statuses, with the digests of real databases."""
    statuses = []
    for number, log in enumerate(logs.split(), 1):
        role, history = "leader" if number == 1 else "follower", describe_applied_history(apply_log(log))
        reply = StatusReply(node_id=number, role=role, leader_id=1, term=5, applied_history=history)
        for peer in {1, 2, 3} - {number}:
            reply.peers.add(node_id=peer, address=f"n{peer}:1", connected=True)
        statuses.append(NodeStatus(f"n{number}:1", reply))
    return statuses


#: The logs of the three nodes, and the sides that the finding names.
CASES = {
    "equal": ("A01B0 A01B0 A01B0", ""),
    "restarted": ("A01B0 A0!1B!0 A01B0!", ""),
    "after a snapshot": ("A01B01 A01B^01 A01B01^", ""),
    "a dropped database": ("A01B1/ A01B1/! A01B1/^", ""),
    "lagging": ("A01B0 A01B A0", ""),
    "no leader id": ("A0 A0 -0", ""),
    "another index": ("A00 A00 B0", ""),
    "another leader": ("A0B A0B A0C", "nodes 1, 2 versus node 3"),
    "after the next election": ("A0C0 B0C0! A0C0", "nodes 1, 3 versus node 2"),
    "in a named database": ("B1C0 A1C0 A1C0", "node 1 versus nodes 2, 3"),
    "the third node lags": ("A0 A B0", "node 1 versus node 3"),
}


@pytest.mark.parametrize("case", CASES)
def test_only_a_proven_difference_is_reported(case):
    logs, sides = CASES[case]
    statuses = cluster(logs)
    assert assess_health(statuses) == ("degraded" if sides else "healthy")
    assert all(f"({sides})" in each.text for each in diagnose(statuses))


@pytest.mark.parametrize("field", ["cluster_id", "timeline_id"])
def test_other_clusters_and_timelines_are_not_compared(field):
    statuses = cluster("A0 A0 B0")
    setattr(statuses[2].reply, field, "other")
    assert not any("different logs" in each.text for each in diagnose(statuses))
