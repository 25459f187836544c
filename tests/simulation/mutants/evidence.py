"""Mutants of the rule for evidence about the leader."""

from __future__ import annotations

from contextlib import AbstractContextManager
from unittest import mock

from raftstorage.node.raft import evidence
from raftstorage.node.raft.core import RaftCore
from raftstorage.node.raft.types import MessageType


def ignores_arriving_bytes() -> AbstractContextManager[object]:
    return mock.patch.object(evidence, "MAX_ARRIVAL_TIMEOUTS", 0)


def keeps_a_leader_whose_link_trickles() -> AbstractContextManager[object]:
    return mock.patch.object(evidence, "MAX_ARRIVAL_TIMEOUTS", 1000)


def acknowledges_an_entry_that_is_still_arriving() -> AbstractContextManager[object]:
    def record_partial_message(self: RaftCore, node: int) -> None:
        if node == self.leader != self.node_id:
            self.send_message(MessageType.APPEND_REPLY, node, log_index=self.last_index + 1)

    return mock.patch.object(RaftCore, "record_partial_message", record_partial_message)


#: The mutants that break the availability rule.
SLOW_LINK_MUTANTS = [ignores_arriving_bytes, keeps_a_leader_whose_link_trickles]
EVIDENCE_MUTANTS = [*SLOW_LINK_MUTANTS, acknowledges_an_entry_that_is_still_arriving]
