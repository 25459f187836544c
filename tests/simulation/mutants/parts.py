"""Mutants of large transactions, which are sent in parts and logged in fragments."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any
from unittest import mock

from raftstorage.node.engine.commits.apply import Commits
from raftstorage.node.engine.fragments.cleanup import Fragments
from raftstorage.node.engine.fragments.sequence import FragmentSequence
from raftstorage.node.engine.types import ApplyResult
from raftstorage.node.transactions.parts import ParseResult, PartAssembler
from raftstorage.proto import storage_pb2 as pb

from tests.simulation.mutants.raft_changes import together


def mixes_the_parts_of_two_attempts() -> AbstractContextManager[object]:
    """Keep the parts of an abandoned attempt, and append the parts of the next attempt to them."""
    original = PartAssembler.add

    def add(
        self: PartAssembler,
        owner: object,
        transaction_id: bytes,
        number: int,
        body: bytes,
        parse: Callable[[bytes], ParseResult],
        now: float,
    ) -> pb.Failure | None:
        assembly = self._owners.get(owner, {}).get(transaction_id)
        if assembly is not None and assembly.rejection is None:
            number = len(assembly.parts)
        return original(self, owner, transaction_id, number, body, parse, now)

    return mock.patch.object(PartAssembler, "add", add)


def reuses_fragments_of_another_attempt() -> AbstractContextManager[object]:
    """Count the fragments of a deposed leader's attempt toward the next attempt.

    Only another transaction ends a fragment sequence, and fragments are identified by their numbers alone.
    """
    original = Commits.apply_fragment

    def continues(self: FragmentSequence, command: pb.Command) -> bool:
        kind = command.WhichOneof("kind")
        return kind not in ("fragment", "commit") or getattr(command, kind).transaction_id == self.transaction_id

    def fragment(self: Commits, index: int, fragment: pb.FragmentCommand, changes: list[Any]) -> ApplyResult:
        if self._fragments.open_sequence is not None and fragment.number < self._fragments.open_sequence.count:
            return ApplyResult(index, fragment.transaction_id)
        return original(self, index, fragment, changes)

    return together(
        mock.patch.object(FragmentSequence, "is_continued_by", continues),
        mock.patch.object(Commits, "apply_fragment", fragment),
    )


def exposes_orphaned_fragments() -> AbstractContextManager[object]:
    """Do not remove orphaned fragments, so that they become visible when the last tid passes theirs."""
    return mock.patch.object(Fragments, "mark_orphaned", lambda self, staging, changes: None)
