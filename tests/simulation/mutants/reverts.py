"""Mutants that show when the disks of one node, or of all nodes but one, are rolled back."""

from __future__ import annotations

from contextlib import AbstractContextManager
from unittest import mock

from raftstorage.client.routing.history import ClientHistory, Verdict
from raftstorage.node.raft.core import RaftCore
from raftstorage.node.raft.tracker import PeerProgress
from raftstorage.node.service.rollback_detection import RollbackDetector


def trusts_acknowledgements_of_earlier_links() -> AbstractContextManager[object]:
    return mock.patch.object(RaftCore, "record_new_link", lambda self, node: None)


def calls_a_reverted_node_healthy() -> AbstractContextManager[object]:
    original = PeerProgress.forget_match
    return mock.patch.object(PeerProgress, "forget_match", lambda self, commit_index: original(self, 0))


def checks_no_history_at_a_vote() -> AbstractContextManager[object]:
    return mock.patch.object(RollbackDetector, "check_commit", lambda self, responder: True)


def lets_a_stream_skip_the_last_transaction() -> AbstractContextManager[object]:
    return mock.patch.multiple(
        ClientHistory, judge_stream=lambda *_: Verdict.ACCEPT, judge_epoch=lambda *_: Verdict.ACCEPT
    )


REVERT_MUTANTS = [
    trusts_acknowledgements_of_earlier_links,
    calls_a_reverted_node_healthy,
    checks_no_history_at_a_vote,
    lets_a_stream_skip_the_last_transaction,
]
