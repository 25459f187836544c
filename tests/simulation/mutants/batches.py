"""Mutants of the work that commits share: the leader's groups, its probes, and a follower's batches."""

from __future__ import annotations

from contextlib import AbstractContextManager
from unittest import mock

from raftstorage.node.raft import leader
from raftstorage.node.replica import apply_batching
from raftstorage.node.replica.group_commit import GroupCommit
from raftstorage.node.service.invalidations import InvalidationLog
from raftstorage.node.service.shared import SharedResources


def holds_entries_across_a_tick() -> AbstractContextManager[object]:
    return mock.patch.object(GroupCommit, "tick", lambda self: None)


def never_releases_a_small_group() -> AbstractContextManager[object]:
    """Hold entries back until they fill a group."""
    return mock.patch.multiple(
        GroupCommit, tick=lambda self: None, should_hold=lambda self, now: self._bytes_left > 0
    )


def never_asks_for_lost_entries() -> AbstractContextManager[object]:
    return mock.patch.object(leader, "_may_have_lost_entries", lambda core, node, peer: False)


def never_asks_a_removed_node_for_lost_entries() -> AbstractContextManager[object]:
    may_have_lost = leader._may_have_lost_entries
    return mock.patch.object(
        leader,
        "_may_have_lost_entries",
        lambda core, node, peer: node in core.peers and may_have_lost(core, node, peer),
    )


def delays_applying_for_active_clients() -> AbstractContextManager[object]:
    return mock.patch.object(SharedResources, "_has_active_clients", lambda self: False)


def delays_applying_until_a_batch_is_full() -> AbstractContextManager[object]:
    return mock.patch.object(apply_batching, "BATCH_SECONDS", 3600.0)


def delays_an_invalidation_twice() -> AbstractContextManager[object]:
    """Keep the invalidations of delayed entries for the next batch."""
    publish = InvalidationLog.publish
    return mock.patch.object(InvalidationLog, "publish", lambda self, is_delayed: publish(self))


BATCH_MUTANTS = [
    holds_entries_across_a_tick,
    never_releases_a_small_group,
    never_asks_for_lost_entries,
    never_asks_a_removed_node_for_lost_entries,
    delays_applying_for_active_clients,
    delays_applying_until_a_batch_is_full,
    delays_an_invalidation_twice,
]
