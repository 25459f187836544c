"""The uploads that clients keep only in case a retry can reuse them. They yield to any other use of the quota."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from raftstorage.node.transactions.coordinator import Coordinator
from raftstorage.node.transactions.parts import MAX_BLOBS_CHECKED_AT_VOTE
from raftstorage.node.transactions.uploads import UploadScheduler
from raftstorage.proto import storage_pb2 as pb

#: The oldest ids are forgotten beyond this number. Their clients still discard the uploads, or they expire.
MAX_SPARE_UPLOADS = 10_000


class SpareUploads:
    """The spare uploads of one database, as far as clients have told this node. Use it from the event loop."""

    def __init__(self, coordinator: Coordinator, uploads: UploadScheduler) -> None:
        self.ids: dict[bytes, None] = {}  # oldest first
        self._coordinator = coordinator
        self._uploads = uploads

    def add(self, upload_ids: Iterable[bytes]) -> None:
        """Mark uploads as spare, unless the retry's vote has overtaken this request."""
        named = {record.blob.upload_id for txn in self._coordinator.iter_in_progress() for record in txn.blobs}
        self.ids.update((each, None) for each in upload_ids if each not in named)
        while len(self.ids) > MAX_SPARE_UPLOADS:
            del self.ids[next(iter(self.ids))]

    def keep_named(self, records: Sequence[pb.NewRecord]) -> None:
        """Record that a vote or a commit needs the uploads of its `records`."""
        # A large transaction lists no more, so it may name any upload.
        if len(records) >= MAX_BLOBS_CHECKED_AT_VOTE:
            self.ids.clear()
        for record in records:
            self.ids.pop(record.blob.upload_id, None)

    def discard_all(self) -> bool:
        """Propose the removal of all spare uploads, and return whether there were any."""
        spare, self.ids = self.ids, {}
        self._uploads.discard(spare)
        return bool(spare)
