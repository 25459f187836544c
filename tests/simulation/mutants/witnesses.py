"""Mutants of the read barrier with witnesses."""

from __future__ import annotations

from contextlib import AbstractContextManager
from unittest import mock

from raftstorage.client.routing.witnesses import WitnessedBarrier
from raftstorage.node.raft.quorum import has_quorum
from raftstorage.node.replica import state


def accepts_too_few_witness_responses() -> AbstractContextManager[object]:
    return mock.patch.object(
        WitnessedBarrier, "confirm_tid", lambda self, point: point.last_tid if len(self._missing) <= 1 else b""
    )


def accepts_witnesses_without_a_majority() -> AbstractContextManager[object]:
    return mock.patch.object(state, "has_quorum", lambda voters, nodes: len(nodes) > 1)


def trusts_witnesses_before_it_has_applied() -> AbstractContextManager[object]:
    def can_read(self: state.DriverView, witnesses: list[int]) -> bool:
        return self.is_ready_leader and has_quorum(self.quorum_voter_sets(), {self.node_id, *witnesses})

    return mock.patch.object(state.DriverView, "can_read_with_witnesses", can_read)


WITNESS_MUTANTS = [
    accepts_too_few_witness_responses,
    accepts_witnesses_without_a_majority,
    trusts_witnesses_before_it_has_applied,
]
