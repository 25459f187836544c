"""Joins consecutive restored transactions into one request. See `Run` in storage.proto."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from copy import copy

from raftstorage.client.cluster import Call
from raftstorage.proto import MAX_PART_BYTES, MAX_PART_OBJECTS, MAX_RUN_BLOBS, MAX_RUN_TRANSACTIONS
from raftstorage.proto import storage_pb2 as pb

#: An upper bound on what a commit adds to a Run besides `Call.size`: its id, its `last_seen` and the framing.
COMMIT_OVERHEAD_BYTES = 128
#: The same for each carried blob's id.
BLOB_OVERHEAD_BYTES = 32


def count_run_length(commits: Iterable[tuple[Call, int]]) -> int:
    """Return how many of the first commits go into one request. Each comes with the number of its records."""
    length = size = records = blobs = 0
    for call, record_count in commits:
        size += call.size + COMMIT_OVERHEAD_BYTES + BLOB_OVERHEAD_BYTES * len(call.blobs)
        records += record_count
        blobs += len(call.blobs)
        if call.parts or size > MAX_PART_BYTES or records > MAX_PART_OBJECTS or blobs > MAX_RUN_BLOBS:
            break
        length += 1
        if length == MAX_RUN_TRANSACTIONS:
            break
    return max(length, 1)


def join_commits(calls: Sequence[Call]) -> Call:
    """Return the call that commits all of `calls`. They stay unchanged, so that they can be sent singly later."""
    *earlier, last = calls
    if not earlier:
        return last
    message = copy(last.message)
    message.run = pb.Run(commits=[each.message for each in earlier]).SerializeToString()
    blobs = tuple(blob for each in calls for blob in each.blobs)
    return Call(last.kind, message, size=sum(each.size for each in calls), blobs=blobs)
