"""Mutants of the rule for a client's concurrent commits: each tid is announced once, in order and without gaps."""

from __future__ import annotations

from collections.abc import Collection
from contextlib import AbstractContextManager
from unittest import mock

from raftstorage.client.cluster.snapshots.invalidations import InvalidationQueue, OwnCommit
from raftstorage.node.service.invalidations import InvalidationLog
from raftstorage.node.service.session import ClientSession
from raftstorage.proto import storage_pb2 as pb


def holds_only_the_latest_commit() -> AbstractContextManager[object]:
    """Stop recognizing the earlier commits by their oids when another thread sends its commit."""
    hold = InvalidationQueue.hold

    def replace(self: InvalidationQueue, transaction_id: bytes, oids: Collection[bytes]) -> None:
        for earlier in self.held.values():
            earlier.after = b"\xff" * 8
        hold(self, transaction_id, oids)

    return mock.patch.object(InvalidationQueue, "hold", replace)


def announces_a_commit_once_its_predecessor_is_received() -> AbstractContextManager[object]:
    """Overtake a predecessor that another thread has not announced yet."""
    is_next = InvalidationQueue._is_next
    return mock.patch.object(
        InvalidationQueue,
        "_is_next",
        lambda self, commit: is_next(self, commit) or b"" < commit.previous <= self.latest,
    )


def releases_the_commits_of_all_threads() -> AbstractContextManager[object]:
    release = InvalidationQueue.release

    def release_all(self: InvalidationQueue, transaction_id: bytes) -> None:
        for other in self.held:
            self.held[other] = OwnCommit(self.held[other].oids, after=b"\xff" * 8)
        release(self, transaction_id)

    return mock.patch.object(InvalidationQueue, "release", release_all)


def trusts_the_leader_to_have_sent_the_predecessor() -> AbstractContextManager[object]:
    """Take a response without invalidations as proof that the client has every earlier transaction."""
    is_next = InvalidationQueue._is_next

    def trust(self: InvalidationQueue, commit: OwnCommit) -> bool:
        is_bare = bool(commit.previous) and not commit.included
        return is_next(self, commit) or is_bare

    return mock.patch.object(InvalidationQueue, "_is_next", trust)


def omits_own_commits_from_the_stream() -> AbstractContextManager[object]:
    """Assume that every response arrives, so that the session stream need not repeat the client's commits."""
    complete = InvalidationLog.complete_response

    def skip(self: InvalidationLog, session: ClientSession, committed: pb.Committed, known: bytes) -> None:
        complete(self, session, committed, known)
        session.after_tid = max(session.after_tid, session.known_tid)

    return mock.patch.object(InvalidationLog, "complete_response", skip)


THREAD_MUTANTS = [
    trusts_the_leader_to_have_sent_the_predecessor,
    omits_own_commits_from_the_stream,
    holds_only_the_latest_commit,
    announces_a_commit_once_its_predecessor_is_received,
    releases_the_commits_of_all_threads,
]
