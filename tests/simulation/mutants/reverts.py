"""Mutants of the leader's treatment of a node whose disk was rolled back."""

from __future__ import annotations

from contextlib import AbstractContextManager
from unittest import mock

from raftstorage.node.raft.core import RaftCore
from raftstorage.node.raft.tracker import PeerProgress


def trusts_acknowledgements_of_earlier_links() -> AbstractContextManager[object]:
    return mock.patch.object(RaftCore, "record_new_link", lambda self, node: None)


def calls_a_reverted_node_healthy() -> AbstractContextManager[object]:
    original = PeerProgress.forget_match
    return mock.patch.object(PeerProgress, "forget_match", lambda self, commit_index: original(self, 0))


REVERT_MUTANTS = [trusts_acknowledgements_of_earlier_links, calls_a_reverted_node_healthy]
