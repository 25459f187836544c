"""Mutants of blob uploads and blob storage."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import AbstractContextManager
from dataclasses import replace
from pathlib import Path
from unittest import mock

from raftstorage.node.engine.blob_data import linked_files
from raftstorage.node.engine.blob_data.blobs import Blobs, MissingUpload
from raftstorage.node.engine.databases import Databases
from raftstorage.node.engine.schema import StoredBlob
from raftstorage.node.engine.store.kv import Change
from raftstorage.node.engine.types import ApplyResult, Checkpoint
from raftstorage.node.transactions import joint
from raftstorage.node.transactions.coordinator import Coordinator
from raftstorage.node.transactions.pending import PendingTransaction
from raftstorage.node.transactions.uploads import UploadScheduler, _blob_stored, _Chunk
from raftstorage.proto import storage_pb2 as pb

from tests.simulation.mutants.raft_changes import together


def commits_incomplete_blobs() -> AbstractContextManager[object]:
    """A commit uses whatever part of its upload has arrived."""
    original = Blobs.resolve_blobs

    def blobs_of(self: Blobs, records: Iterable[pb.NewRecord]) -> dict[bytes, StoredBlob]:
        try:
            return original(self, records)
        except MissingUpload as missing:
            record = next(record for record in records if record.oid == missing.oid)
            upload = self.find_upload(record.blob.upload_id)
            if upload is None:
                raise
            record.blob.size, record.blob.crc32c = upload.size, upload.crc32c
            return blobs_of(self, records)

    return mock.patch.object(Blobs, "resolve_blobs", blobs_of)


def expires_committed_uploads() -> AbstractContextManager[object]:
    """The uploads of committed blobs stay in the queue of idle uploads, and expire."""

    def take(self: Blobs, blob: StoredBlob, fragment: int, changes: list[Change]) -> None:
        if blob.is_shared:
            self._adjust_refcount(blob, +1, changes)

    return mock.patch.object(Blobs, "claim", take)


def appends_duplicate_chunks() -> AbstractContextManager[object]:
    """A retransmitted chunk is appended again, and the leader proposes every chunk that it receives."""
    original, send = Blobs.apply_chunk, UploadScheduler._propose

    def blob(self: Blobs, index: int, command: pb.BlobCommand, entry: bytes, changes: list[Change]) -> ApplyResult:
        command.offset = max(command.offset, self.upload_size(command.upload_id) or 0)
        return original(self, index, command, entry, changes)

    def send_all(self: UploadScheduler, chunk: _Chunk) -> bool:
        if chunk.upload_id in self._tails:
            self._tails[chunk.upload_id].end = chunk.offset
        with mock.patch.object(Blobs, "upload_size", lambda *_: chunk.offset):
            return send(self, chunk)

    return together(
        mock.patch.object(Blobs, "apply_chunk", blob), mock.patch.object(UploadScheduler, "_propose", send_all)
    )


def acknowledges_uncommitted_chunks() -> AbstractContextManager[object]:
    original = UploadScheduler._propose

    def send(self: UploadScheduler, chunk: _Chunk) -> bool:
        sent = original(self, chunk)
        if sent:
            chunk.reply(_blob_stored(chunk.upload_id, chunk.offset + chunk.size))
        return sent

    return mock.patch.object(UploadScheduler, "_propose", send)


def removes_files_that_blobs_need() -> AbstractContextManager[object]:
    """Delete blob files as soon as the log no longer uses them."""
    return mock.patch.object(linked_files, "scan_extents", lambda store, batch_size: iter(()))


def omits_the_active_segment_from_checkpoints() -> AbstractContextManager[object]:
    """A snapshot links only the completed log segments."""
    original = Databases.checkpoint

    def checkpoint(self: Databases, directory: Path) -> Checkpoint:
        return replace(original(self, directory), finish=None)

    return mock.patch.object(Databases, "checkpoint", checkpoint)


def proposes_carried_blobs_with_the_vote() -> AbstractContextManager[object]:
    original = Coordinator.hold_vote

    def hold_vote(self: Coordinator, txn: PendingTransaction, now: float) -> None:
        if txn.carried_blobs:
            self.propose_carried_blobs(txn)
        original(self, txn, now)

    return mock.patch.object(Coordinator, "hold_vote", hold_vote)


def drops_the_carried_blobs_of_joint_commits() -> AbstractContextManager[object]:
    return mock.patch.object(joint, "_propose_carried_blobs", lambda participants: None)


CARRIED_MUTANTS = [proposes_carried_blobs_with_the_vote, drops_the_carried_blobs_of_joint_commits]
BLOB_MUTANTS = [
    *CARRIED_MUTANTS,
    removes_files_that_blobs_need,
    omits_the_active_segment_from_checkpoints,
    commits_incomplete_blobs,
    expires_committed_uploads,
    appends_duplicate_chunks,
    acknowledges_uncommitted_chunks,
]
