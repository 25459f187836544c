"""Mutants of the leader's merge locks."""

from __future__ import annotations

from contextlib import AbstractContextManager
from unittest import mock

from raftstorage.node.transactions import merge_locks
from raftstorage.node.transactions.merge_locks import MergeLocks


def lets_parts_renew_a_merge_lock_without_end() -> AbstractContextManager[object]:
    return mock.patch.object(merge_locks, "LEASES_PER_TIME_LIMIT", 1e9)


def gives_coarse_votes_no_merge_lock() -> AbstractContextManager[object]:
    acquire = MergeLocks.try_acquire
    return mock.patch.object(
        MergeLocks, "try_acquire", lambda self, vote, now: None if vote.is_coarse else acquire(self, vote, now)
    )


MERGE_MUTANTS = [lets_parts_renew_a_merge_lock_without_end, gives_coarse_votes_no_merge_lock]
