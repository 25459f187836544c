"""Which commits of a process wait for each other. Most run in parallel, and never enter the `CommitQueue`.

These run one at a time (EXCLUSIVE):

- A copy, and a transaction with an explicit tid, because their tids must reach the leader in order.
- A commit through a subclass or an unknown wrapper, or without a database. `IStorage.tpc_begin` is documented to
  block, so the caller may keep the state of only one commit.
- A transaction that has grown large, so that the memory and the temporary files of many threads do not add up.

A slow commit claims the objects whose change would make it lose: during an upload (CLAIM), and while `open`
recomputes indexes after a conflict (RECOMPUTATION). Otherwise the quick commits of other threads would overtake it
every time. A commit that waits for a claim has none of its own, so it holds nobody up.

Uploads share the session's window (UPLOAD). Commits with much data wait here for each other's objects (BULK),
because the leader would refuse some of them, and they would be sent again and again.
"""

from __future__ import annotations

from collections.abc import Set
from typing import Any

from raftstorage.client.storage.commit.changes import Changes
from raftstorage.client.storage.commit.commit_queue import CommitQueue, Purpose
from raftstorage.client.zodb.known_classes import ClassTrait, has_trait, name_class
from raftstorage.proto import BLOB_CHUNK_BYTES
from raftstorage.proto.records import MAX_WRAPPER_LAYERS
from raftstorage.proto.tids import Z64

#: The leader keeps 8 MiB of a session's waiting transactions, which is enough for 128 threads below this size.
MIN_BULK_BYTES = 64 << 10
_CLIENT_STORAGE = ("raftstorage.client.storage.storage", "ClientStorage")
_NO_OBJECTS: frozenset[bytes] = frozenset()


def allows_parallel_commits(storage: object, registered: Any) -> bool:
    """Return whether all layers above `storage` are known to work with a `tpc_begin` that does not block.

    `registered` is the argument of the storage's `registerDB`, or None.
    """
    if name_class(storage) != _CLIENT_STORAGE:
        return False
    for _ in range(MAX_WRAPPER_LAYERS):
        if has_trait(registered, ClassTrait.SEPARATES_CONNECTIONS):  # a closed adapter has no storage
            return vars(registered).get("_storage") is storage  # otherwise a wrapper has passed the call on
        if not has_trait(registered, ClassTrait.ONLY_TRANSFORMS_RECORDS) or registered.base is not storage:
            return False
        storage = registered
        registered = vars(registered).get("db")
    return False


def wait_before_request(queue: CommitQueue, changes: Changes, *, has_locks: bool) -> None:
    """Wait for other threads, and upload large blobs. Leave the queue once the leader has responded.

    A transaction that `has_locks` in another database skips the long waits, in which it would hold others up.
    """
    cluster = changes.storage.cluster
    if queue.entries and (changes, Purpose.RECOMPUTATION) not in queue.entries:
        # A writer of an index checks the nodes above its bucket, which the recomputation may have yet to reach.
        _wait_for_claims(queue, changes, Purpose.RECOMPUTATION, changes.list_oids())
        if not has_locks:
            _wait_for_claims(queue, changes, Purpose.CLAIM, set(changes.records))
    if changes.blobs and not changes.is_sent and changes.blobs.measure_bytes() > BLOB_CHUNK_BYTES:
        queue.enter(changes, Purpose.CLAIM, cluster, claimed=_list_unmergeable(changes), needed=_NO_OBJECTS)
        queue.enter(changes, Purpose.UPLOAD, cluster)
        changes.upload_blobs()
        queue.leave(changes, Purpose.UPLOAD)
    # A recomputation does not queue again, because the commits ahead would outdate it.
    if changes.size > MIN_BULK_BYTES and not (changes.is_sent or changes.is_spooled or has_locks):
        queue.enter(changes, Purpose.BULK, cluster, claimed=set(changes.records), needed=changes.list_oids())


def _wait_for_claims(queue: CommitQueue, changes: Changes, purpose: Purpose, needed: Set[bytes]) -> None:
    queue.enter(changes, purpose, changes.storage.cluster, claimed=_NO_OBJECTS, needed=needed)
    queue.leave(changes, purpose)


def _list_unmergeable(changes: Changes) -> set[bytes]:
    """Return the existing objects that a transaction checks, or whose class has no resolver."""
    existing = (oid for oid, serial in changes.list_base_serials().items() if serial != Z64)
    return {*changes.checks, *(oid for oid in existing if not changes.has_resolver(oid))}
