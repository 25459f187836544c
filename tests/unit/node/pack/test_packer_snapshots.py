"""Every node refuses a commit whose snapshot may refer to collected garbage, once all members can."""

from __future__ import annotations

from dataclasses import replace

import pytest
from raftstorage.node.raft.membership import Membership
from raftstorage.node.raft.types import Entry, EntryKind
from raftstorage.proto import COLLECTION_CONFLICT_LEVEL
from raftstorage.proto import storage_pb2 as pb

from tests.support.engine_commands import p64
from tests.unit.node.pack.harness import TWO, leading, record


@pytest.mark.parametrize("level", [COLLECTION_CONFLICT_LEVEL - 1, COLLECTION_CONFLICT_LEVEL])
@pytest.mark.parametrize("has_garbage", [False, True])
@pytest.mark.parametrize("is_older", [False, True])
@pytest.mark.parametrize("is_exact", [False, True])
def test_only_an_exact_snapshot_before_a_collection_conflicts(level, has_garbage, is_older, is_exact):
    node = leading()
    members = replace(Membership.initial({1: "a:1"}), level=level).encode()
    node.engine.apply(Entry(1, 1, EntryKind.MEMBERSHIP, members))
    older = node.write({0: [1], 1: []})
    packed = node.write({0: [] if has_garbage else [1]})
    node.pack()
    node.finish()
    node.write({0: []})
    node.pack(TWO, collect=False)
    node.finish()
    node.engine.replace_store(node.databases.shared.store)  # as after a restart

    transaction = pb.Transaction(snapshot=older if is_older else packed, is_snapshot_exact=is_exact)
    transaction.records.add(oid=p64(2), data=record(1))
    commit = pb.CommitCommand(transaction_id=b"t" * 16, tid=p64(1000), transaction=transaction.SerializeToString())
    node.propose(pb.Command(commit=commit).SerializeToString())
    ((_, outcome),) = node.apply()
    assert bool(outcome.conflicts) == (
        level == COLLECTION_CONFLICT_LEVEL and has_garbage and is_older and is_exact
    )
    assert (outcome.tid is None) == bool(outcome.conflicts)
