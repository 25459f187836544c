"""Remembers the blobs of a segment that has failed, so that the next attempt does not upload them again."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable

from raftstorage.client.backup.manifest import Manifest, blob_name
from raftstorage.client.backup.stores import Store, Unavailable
from raftstorage.proto.stores.window import RequestWindow

#: How long an upload can be reused. This must be much less than the cleanup's grace period.
UPLOAD_LIFETIME_SECONDS = 3600.0
#: Limits the memory to about 25 MB. A segment is closed by its age before it has this many blobs.
MAX_PENDING_UPLOADS = 250_000


class PendingUploads:
    """The blobs that were uploaded for the next segment. `add` and `try_reuse` are thread-safe.

    No manifest protects these blobs from a prune. An upload is therefore reused only while it has both protections
    of a new upload: it is newer than the latest manifest, and it is well within the grace period. Both must
    last until the segment is published: see `require_protection`.
    """

    def __init__(self, store: Store) -> None:
        self._store = store
        self._manifest: Manifest | None = None
        self._digests: set[bytes] = set()
        self._has_reused = False  # in the current attempt
        self._started_at = 0.0, 0.0  # by the wall clock and by the monotonic clock

    @property
    def is_segment_unfinished(self) -> bool:
        return self._manifest is not None

    @property
    def has_blobs(self) -> bool:
        return bool(self._digests)

    def begin_segment(self, manifest: Manifest) -> None:
        """Begin an attempt to write the segment that follows `manifest`."""
        self._has_reused = False
        if manifest != self._manifest or not self._is_recent():
            self._manifest, self._digests, self._started_at = manifest, set(), (time.time(), time.monotonic())

    def end_segment(self) -> None:
        self._manifest, self._digests = None, set()

    def add(self, digest: bytes) -> None:
        # In a directory, the failure may have been the blob's own sync. Nor does a directory keep versions.
        if not self._store.can_be_unmounted and len(self._digests) < MAX_PENDING_UPLOADS:
            self._digests.add(digest)

    def try_reuse(self, digest: bytes) -> bool:
        """Return whether the store has a protected upload of this blob. Raises BackupError."""
        if digest not in self._digests or not self._is_recent() or not self._exists(digest):
            return False
        self._has_reused = True
        return True

    def require_protection(self, latest: Manifest, list_digests: Callable[[], Iterable[bytes]]) -> None:
        """Raise Unavailable if a prune may have deleted a blob of the segment that is about to follow `latest`.

        The segment's own existence does not rule that out, because the segment is newer than its blobs. A prune
        can delete even a new upload that has replaced an obsolete blob, but it then publishes a manifest
        to withdraw its announcement. Until then, the blob needs a spare copy (see `announcements.py`).
        """
        if latest == self._manifest and self._is_recent():
            is_safe = True
        elif self._has_reused:
            is_safe = False
        else:  # a very large blob takes this long in every attempt, so the age alone must not fail the segment
            with RequestWindow() as window:
                is_safe = all(exists for _, exists in window.map(self._exists, list_digests()))
        if not is_safe:
            self._digests = set()
            raise Unavailable(
                f"{self._store.name}: a new segment was not published, because a prune may have "
                "deleted its blobs. Run the backup again"
            )

    def _exists(self, digest: bytes) -> bool:
        return self._store.stat(blob_name(digest)) is not None

    def _is_recent(self) -> bool:
        # The wall clock can step back, and the monotonic clock stops while the machine is suspended.
        ages = time.time() - self._started_at[0], time.monotonic() - self._started_at[1]
        return all(0 <= age < UPLOAD_LIFETIME_SECONDS for age in ages)
