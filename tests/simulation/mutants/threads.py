"""Mutants of the rule for a client's concurrent commits: each tid is announced once, in order and without gaps."""

from __future__ import annotations

from collections.abc import Collection
from contextlib import AbstractContextManager
from unittest import mock

from raftstorage.client.cluster.snapshots.invalidations import InvalidationQueue, OwnCommit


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


THREAD_MUTANTS = [
    holds_only_the_latest_commit,
    announces_a_commit_once_its_predecessor_is_received,
    releases_the_commits_of_all_threads,
]
