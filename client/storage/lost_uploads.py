"""Keeps the blob uploads of a transaction that has lost a conflict, so that its retry need not repeat them.

A retry that had to upload again would outlast its reservation, and lose to the next small commit every time. An
upload is reused only for a file with the same SHA-256 digest, and by only one transaction. The leader
removes a kept upload if another write needs its quota. The vote then fails with NO_UPLOAD, and the transaction
uploads the file after all.
"""

from __future__ import annotations

import hashlib
import time
from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from raftstorage.client.cluster import Cluster
from raftstorage.client.cluster.calls.blobs import discard_uploads
from raftstorage.client.storage.commit.reservations import current_contender
from raftstorage.proto import storage_pb2 as pb

#: How long uploads are kept. The retry first waits for its reservation, and then writes its blobs again.
RETENTION_SECONDS = 120.0
#: Each read waits for the GIL twice. Beside busy threads, the small reads of `hashlib.file_digest` take seconds.
HASH_READ_BYTES = 16 << 20


class _LostAttempt(NamedTuple):
    uploads: dict[bytes, list[pb.Blob]]  # by the digest of their content
    expires_at: float


def _hash_file(path: Path) -> bytes:
    digest = hashlib.sha256()
    with path.open("rb", buffering=0) as file:
        while data := file.read(HASH_READ_BYTES):
            digest.update(data)
    return digest.digest()


class LostUploads:
    """The uploads of the latest lost attempt of each contender. See `reservations.py` for that term."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._attempts: dict[object, _LostAttempt] = {}  # whoever removes an attempt owns its uploads

    def keep(self, uploaded: Iterable[tuple[Path, pb.Blob]]) -> list[pb.Blob]:
        """Keep the uploads of these files for the current contender's retry, and return the kept uploads."""
        uploads: dict[bytes, list[pb.Blob]] = {}
        for path, blob in uploaded:
            with suppress(OSError):  # the content cannot be proved without the file
                digest = _hash_file(path)
                uploads.setdefault(digest, []).append(blob)
        kept = _list_blobs(uploads)
        if kept and not self._cluster.is_closed:
            contender = current_contender()
            self._discard(contender)
            self._attempts[contender] = _LostAttempt(uploads, time.monotonic() + RETENTION_SECONDS)
            self._cluster.call_later(RETENTION_SECONDS + 1, self._discard_expired)
            discard_uploads(self._cluster, [blob.upload_id for blob in kept], is_spare=True)
        return kept

    def take(self, paths: Mapping[bytes, Path]) -> dict[bytes, pb.Blob]:
        """Return the current contender's uploads that have the content of these files, by the keys of `paths`.

        The contender's other uploads are discarded, so that they do not take the quota from their replacements.
        """
        attempt = self._attempts.pop(current_contender(), None)
        if attempt is None:
            return {}
        unused = {blob.upload_id: blob for blob in _list_blobs(attempt.uploads)}
        sizes = {blob.size for blob in unused.values()}
        reused = {}
        try:
            for oid, path in paths.items():
                if path.stat().st_size in sizes and (equal := attempt.uploads.get(_hash_file(path))):
                    reused[oid] = equal.pop()
            for blob in reused.values():
                del unused[blob.upload_id]
        finally:
            discard_uploads(self._cluster, list(unused))
        return reused

    def discard_all(self) -> bool:
        """Discard the uploads of all contenders, and return whether there were any."""
        attempts = self._attempts.copy()
        for contender in attempts:
            self._discard(contender)
        return bool(attempts)

    def _discard_expired(self) -> None:
        for contender, attempt in self._attempts.copy().items():
            if attempt.expires_at <= time.monotonic():
                self._discard(contender)

    def _discard(self, contender: object) -> None:
        if (attempt := self._attempts.pop(contender, None)) is not None:
            discard_uploads(self._cluster, [blob.upload_id for blob in _list_blobs(attempt.uploads)])


def _list_blobs(uploads: Mapping[bytes, list[pb.Blob]]) -> list[pb.Blob]:
    return [blob for equal in uploads.values() for blob in equal]
