"""Decides whether a commit votes, or takes one request. A trace shows the reason as `raftstorage.vote_reason`.

The rule: a commit skips its vote only if nothing can fail its transaction afterwards, and skipping saves work.
"""

from __future__ import annotations

import enum

from raftstorage.client.storage.commit.owner import DatabaseCommit
from raftstorage.client.zodb.commit_steps import has_original_steps
from raftstorage.client.zodb.known_classes import ClassTrait, has_trait
from raftstorage.proto import MAX_PART_BYTES
from transaction import Transaction
from ZODB.Connection import Connection


class VoteReason(enum.StrEnum):
    EXPLICIT_TID = "the transaction brings its own tid"
    #: Each repetition of a Commit would have to carry them.
    BLOBS = "the transaction has blobs"
    #: After a conflict, the vote would send all its parts again.
    SIZE = "the transaction is large"
    #: A request without a vote would be in vain.
    MERGE = "a conflict is expected that only the client can merge"
    #: The vote then needs no message.
    EMBEDDED = "the database is embedded"
    UNKNOWN_LAYER = "an unknown class takes part in the commit"
    #: Such a program may abort after the vote.
    OWN_STEPS = "the program calls the steps of the commit itself"
    REPLACED_STEP = "a step of the commit has been replaced"
    OTHER_RESOURCE = "another resource can fail, or finishes first"
    #: Only the leader's response has this reason. The transaction then waits, merges and fails as any vote does.
    REFUSED = "the commit has met a conflict, a lock or no leader"


def find_vote_reason(
    commit: DatabaseCommit, *, is_one_phase: bool, has_known_layers: bool, expects_conflict: bool
) -> VoteReason | None:
    """Return why a commit must vote, or None if one request may commit it.

    Args:
        commit: The commit, whose changes are complete.
        is_one_phase: Whether the caller has asked for both phases in one call, and so cannot abort in between.
        has_known_layers: Whether all layers between the database and the storage are known.
        expects_conflict: Whether the previous commit has had a conflict that the leader could not merge.
    """
    changes, cluster = commit.changes, commit.changes.storage.cluster
    if changes.explicit_tid:
        return VoteReason.EXPLICIT_TID
    if changes.blobs:
        return VoteReason.BLOBS
    if changes.size > MAX_PART_BYTES:
        return VoteReason.SIZE
    if expects_conflict or commit.phase.requests.wants_merge_lock:
        return VoteReason.MERGE
    if cluster.local_node is not None or (cluster.is_embedded and not is_one_phase):
        return VoteReason.EMBEDDED
    if is_one_phase:
        return None

    transaction, connection = commit.owner.transaction, commit.caller.connection
    if type(transaction) is not Transaction or transaction.status != "Committing":  # only `commit` sets it
        return VoteReason.OWN_STEPS
    if not has_known_layers or type(connection) is not Connection:
        return VoteReason.UNKNOWN_LAYER
    for each in commit.owner.resources:
        if each is connection:
            continue
        if not has_trait(each, ClassTrait.CANNOT_FAIL_VOTE) or each.sortKey() <= connection.sortKey():
            return VoteReason.OTHER_RESOURCE
    adapter = connection._normal_storage
    if not has_original_steps(transaction, connection, adapter, adapter._storage):
        return VoteReason.REPLACED_STEP
    return None
