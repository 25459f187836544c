"""Mutants of the commit in one request, and of the leader's merge of counters."""

from __future__ import annotations

from contextlib import AbstractContextManager
from unittest import mock

from raftstorage.client.routing.leader import _LeaderCall
from raftstorage.node.service.writes import handlers
from raftstorage.node.transactions import coordinator, counter_merging
from raftstorage.node.transactions.counter_merging import CounterMerger


def votes_although_the_commit_may_arrive() -> AbstractContextManager[object]:
    return mock.patch.object(_LeaderCall, "_may_still_vote", lambda self: self._can_vote)


def reports_a_counters_conflict_without_a_fence() -> AbstractContextManager[object]:
    return mock.patch.object(CounterMerger, "raise_fence", lambda self, conflict: None)


def reports_a_failed_merge_as_a_conflict() -> AbstractContextManager[object]:
    def report(txn, outcome, event):
        if not outcome.conflicts:
            counter_merging.report_counters(txn, outcome, event)

    return mock.patch.object(coordinator, "report_counters", report)


def lets_any_leader_merge_counters() -> AbstractContextManager[object]:
    def take(transaction, host_cluster_id, term):
        return counter_merging.take_counters(transaction, host_cluster_id, transaction.counters.term)

    return mock.patch.object(handlers, "take_counters", take)


COUNTER_MUTANTS = [
    votes_although_the_commit_may_arrive,
    reports_a_counters_conflict_without_a_fence,
    reports_a_failed_merge_as_a_conflict,
    lets_any_leader_merge_counters,
]
