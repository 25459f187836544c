"""Mutants that show when nodes are restored from copies of their directories while clients keep running."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, ExitStack
from typing import Any
from unittest import mock

from raftstorage.client.cache.memory import RecordCache
from raftstorage.client.cluster.snapshots.invalidations import ROLLED_BACK_MESSAGE, InvalidationQueue
from raftstorage.client.cluster.streams.replicas import Replicas
from raftstorage.client.cluster.streams.runner import FlowRunner
from raftstorage.node.raft import follower, leader
from raftstorage.node.raft.core import RaftCore
from raftstorage.node.raft.types import LogDiverged, Message, MessageType
from raftstorage.node.service.rollback_detection import RollbackDetector

from tests.simulation import node


def does_not_detect_rollbacks() -> AbstractContextManager[object]:
    """Never notify a client that transactions it has seen were rolled back."""
    return mock.patch.object(RollbackDetector, "_is_missing", lambda self, seen: False)


def reports_lag_as_a_rollback() -> AbstractContextManager[object]:
    """A lagging node reports transactions that it has not received yet as rolled back."""

    async def has_all(self: RollbackDetector, timeout: float = 10.0) -> bool:  # noqa: ASYNC109
        return True

    return mock.patch.object(RollbackDetector, "_catch_up", has_all)


def accepts_writes_from_unverified_sessions() -> AbstractContextManager[object]:
    return mock.patch.object(RollbackDetector, "is_unverified", lambda self, session: False)


def keeps_the_cache_after_a_rollback() -> AbstractContextManager[object]:
    return mock.patch.object(RecordCache, "roll_back", lambda self, tid: None)


def keeps_its_snapshot_after_a_rollback() -> AbstractContextManager[object]:
    """The client keeps reading at a tid that was rolled back."""
    return mock.patch.object(InvalidationQueue, "record_rollback", lambda self, tid, common: None)


def finishes_calls_from_before_a_rollback() -> AbstractContextManager[object]:
    fail, launch = FlowRunner.fail, Replicas.launch

    def spare(self: FlowRunner, error: BaseException) -> None:
        if str(error) != ROLLED_BACK_MESSAGE:
            fail(self, error)

    stack = ExitStack()
    stack.enter_context(mock.patch.object(FlowRunner, "fail", spare))
    stack.enter_context(
        mock.patch.object(
            Replicas,
            "launch",
            lambda self, flow, result, rollback_count=None, step=None: launch(self, flow, result, None, step),
        )
    )
    return stack


def ignores_log_divergence() -> AbstractContextManager[object]:
    """A follower assumes that its committed entries match those of any leader."""

    def unchecked(take: Callable[[RaftCore, Message], None]) -> Callable[[RaftCore, Message], None]:
        def on_message(core: RaftCore, message: Message) -> None:
            try:
                take(core, message)
            except LogDiverged:
                core.send_message(
                    MessageType.APPEND_REPLY, message.from_node, durable=True, log_index=core.commit_index
                )

        return on_message

    stack = ExitStack()
    for name in ("on_append", "on_heartbeat"):
        stack.enter_context(mock.patch.object(follower, name, unchecked(getattr(follower, name))))
    return stack


def counts_an_unverified_match_index() -> AbstractContextManager[object]:
    """The leader counts the commit index of a follower with a compacted log as a match, without comparing
    terms.
    """
    original = leader.on_append_reply

    def on_append_reply(core: RaftCore, message: Message, peer: Any) -> None:
        original(core, message._replace(log_term=0), peer)

    return mock.patch.object(leader, "on_append_reply", on_append_reply)


def leads_again_in_an_old_term() -> AbstractContextManager[object]:
    """A restored node keeps its term, although another copy may have entries of another leader in that term."""
    return mock.patch.object(node, "skip_terms", lambda wal: None)


BACKUP_MUTANTS = [
    does_not_detect_rollbacks,
    reports_lag_as_a_rollback,
    keeps_the_cache_after_a_rollback,
    keeps_its_snapshot_after_a_rollback,
    finishes_calls_from_before_a_rollback,
    ignores_log_divergence,
    counts_an_unverified_match_index,
    leads_again_in_an_old_term,
]
