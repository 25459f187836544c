"""Transfer of blob files between the cluster and a storage's local blob directory."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from functools import partial
from typing import TYPE_CHECKING

from raftstorage.client.cluster import blobs as remote
from raftstorage.client.errors import RequestRefused
from raftstorage.proto import storage_pb2 as pb

from ..cluster import Call, Cluster
from ..zodb import POSException, stack
from .blob_staging import PendingBlobs
from .errors import PackedAway, zodb_errors
from .tpc import ActiveTransaction

if TYPE_CHECKING:
    from ..blobs import BlobDirectory


def refuse_blob_storage_wrapper() -> None:
    """Raise ValueError if the caller is about to wrap a storage in ZODB's `BlobStorage`."""
    if stack.is_opening_blob_storage():
        raise ValueError(
            "cannot use RaftStorage inside <blobstorage> or ZODB.blob.BlobStorage: that wrapper can neither commit "
            "blobs to it nor pass on its invalidations. Remove the wrapper, and set blob-dir in <raftstorage>"
        )


def directory_opener(
    path: str, shared: bool, size: int | None, check_percent: int, timeout: float
) -> Callable[..., BlobDirectory]:
    """Return the constructor of `BlobDirectory`, with a storage's options. Raises Unsupported without POSIX."""
    try:
        from ..blobs import BlobDirectory
    except ModuleNotFoundError as error:
        if error.name != "fcntl":
            raise
        raise POSException.Unsupported("blobs need a POSIX system") from error
    return partial(
        BlobDirectory, path, shared=shared, size=size, check_percent=check_percent, lock_timeout=timeout
    )


class BlobTransfer:
    """Opens a storage's blob directory, downloads the files that it lacks, and stages new files for upload."""

    def __init__(
        self, cluster: Cluster, open_directory: Callable[..., BlobDirectory], last_pack: Callable[[], bytes]
    ) -> None:
        self.cluster = cluster
        self._last_pack = last_pack
        site = cluster.site
        self.directory = open_directory(
            cluster.cluster_id, self._fetch, timelines=site.names, fetch_checksum=self._fetch_size_and_checksum
        )
        try:
            self.directory.check_timeline(site.origin, site.names)
        except BaseException:
            self.directory.close()
            raise

    def _fetch(self, oid: bytes, serial: bytes, descriptor: int) -> int:
        at_least = min(serial, self.cluster.invalidations.last)
        try:
            return remote.download(self.cluster, oid, serial, at_least, descriptor).size
        except RequestRefused as refused:
            if (
                refused.reason != pb.NO_SUCH_OBJECT
                or serial > self._last_pack()
                or self._has_revision(oid, serial)
            ):
                raise
        raise PackedAway("the revision with this blob was packed away", oid=oid)

    def _fetch_size_and_checksum(self, oid: bytes, serial: bytes) -> tuple[int, int]:
        return remote.fetch_size_and_checksum(
            self.cluster, oid, serial, min(serial, self.cluster.invalidations.last)
        )

    def _has_revision(self, oid: bytes, serial: bytes) -> bool:
        """Return whether the cluster has this revision, without consulting the cache."""
        last = self.cluster.invalidations.last
        try:
            self.cluster.read(Call("load_serial", pb.LoadSerial(oid=oid, serial=serial, at_least=last)), last)
        except RequestRefused as refused:
            if refused.reason != pb.NO_SUCH_OBJECT:
                raise
            return False
        return True

    @contextlib.contextmanager
    def staging_file(self, oid: bytes, filename: str, active: ActiveTransaction) -> Iterator[None]:
        """Take over a blob's file, and add it to the transaction if the block stores the blob's record."""
        directory = self.directory
        with zodb_errors(oid):
            if not remote.supports_blobs(self.cluster):
                raise POSException.Unsupported(
                    "a node of the cluster is too old to support blobs: upgrade all nodes"
                )
            path = directory.stage(oid, filename)
        try:
            yield
        except BaseException:
            directory.discard(path)
            raise
        if active.blobs is None:
            active.blobs = PendingBlobs(self.cluster, directory)
        active.blobs.add(oid, path)
