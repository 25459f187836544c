"""A digest that shows whether two nodes have applied the same log."""

from __future__ import annotations

import hashlib

from raftstorage.node.engine.databases import Databases
from raftstorage.proto import admin_pb2 as pb


def describe_applied_history(databases: Databases) -> pb.AppliedHistory | None:
    """Return a digest of the latest leader id and of all epoch ids, or None if no leader has recorded its id.

    The next leader's id replaces the leader id on all nodes, but the epoch histories still differ afterwards.
    The digests of different releases are compared, so do not change the input of the hash.
    """
    shared = databases.shared
    if not shared.leader_id:
        return None
    digest = hashlib.sha256(shared.leader_id)
    for _, engine in sorted(databases.engines.items()):
        digest.update(b"".join([epoch.id for epoch in engine.epochs.history]))
    # The ids are in memory, where staged entries have already taken effect.
    return pb.AppliedHistory(index=shared.staged_index, digest=digest.digest()[:16])
