"""`backup try --image`: one test restore of all databases, whose store then becomes the backup's base image."""

from __future__ import annotations

import shutil
import tempfile
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Self

from raftstorage.client.backup.archive import Archive
from raftstorage.client.backup.locations import open_store
from raftstorage.client.backup.set_index import find_enclosing_set, get_set_id
from raftstorage.client.backup.stores import BackupError
from raftstorage.client.cluster import Call
from raftstorage.client.cluster.calls.filling import begin_filling
from raftstorage.client.errors import ClusterError
from raftstorage.client.zodb import POSException
from raftstorage.ops.admin.databases import Outcome
from raftstorage.ops.backups.backup_set import RestorePoint, read_backup_set
from raftstorage.ops.backups.cluster_restore import restore_database
from raftstorage.ops.backups.image_restore import open_image
from raftstorage.ops.backups.image_space import measure_room, measure_store_room
from raftstorage.ops.backups.images import (
    Image,
    ImagedDatabase,
    delete_images,
    delete_unpublished,
    list_unused_files,
    publish_image,
    upload_image,
)
from raftstorage.ops.backups.private_node import PrivateNode, PrivateNodeFailed
from raftstorage.ops.backups.restore import (
    TEST_RESTORE_PREFIX,
    RestoreResult,
    estimate_bytes,
    replay_transactions,
    require_last,
)
from raftstorage.ops.backups.restore_reports import record_image
from raftstorage.ops.backups.restore_targets import track_source
from raftstorage.ops.output.errors import CommandError, require_node
from raftstorage.ops.supervision import is_supervised, report_error, report_notice, report_transfer
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.databases import DEFAULT_DATABASE
from raftstorage.proto.settings.images import IMAGE_DIRECTORY, ImageStep
from raftstorage.proto.tids import Z64
from raftstorage.proto.util.text import format_size

#: The store takes up to this multiple of its data while it is compacted.
COMPACTION_FACTOR = 2

_EXPECTED_ERRORS = (BackupError, ClusterError, POSException.POSError, OSError)


class _NoRoom(BackupError):
    """The image would take disk space that the backup or a node needs."""


class ImageBuilder:
    """Restores the latest state of all databases from the segments into one temporary directory, when entered.

    A failure is only recorded. The caller then tests the databases one at a time, which shows what is at fault.

    Attributes:
        results: The test restore of each database in the image, by the location of its backup.
    """

    def __init__(self, location: str) -> None:
        require_node("raftstorage backup try --image")
        self.results: dict[str, RestoreResult] = {}
        self._store = open_store(location)
        if enclosing := find_enclosing_set(self._store):
            raise CommandError(
                f"cannot save an image of {location} alone: an image has all databases. Use {enclosing}", 2
            )
        self._sources: Sequence[RestorePoint] = ()
        self._failure: Exception | None = None

    def __enter__(self) -> Self:
        self._work = tempfile.TemporaryDirectory(prefix=TEST_RESTORE_PREFIX)
        self._path = Path(self._work.name, "node")
        try:
            self._sources = self._select_sources()
            self.results = self._build()
        except _EXPECTED_ERRORS as error:
            self._failure = error
            shutil.rmtree(self._path, ignore_errors=True)
        except BaseException:
            self._work.cleanup()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self._work.cleanup()

    def _select_sources(self) -> list[RestorePoint]:
        """Return what `restore --all` would restore, without empty named databases, and named by their ids."""
        if backups := read_backup_set(self._store):
            default, *named = backups.resolve(None)
        else:
            archive, named = Archive(self._store), []
            default = RestorePoint("", archive, archive.manifest.last)
        sources = [default._replace(name=DEFAULT_DATABASE)]
        return sources + [
            each._replace(name=get_set_id(each.archive.store)) for each in named if each.point != Z64
        ]

    def _build(self) -> dict[str, RestoreResult]:
        size = sum(
            estimate_bytes(each.archive, each.archive.manifest.restore_chain(each.point)) for each in self._sources
        )
        _require_room(COMPACTION_FACTOR * size, measure_room(self._path.parent), tempfile.gettempdir())
        with _export_within_room(self._path) as node:
            if names := [each.name for each in self._sources[1:]]:
                node.catalog.create(names)
            results = {each.archive.store.name: _replay(each, node) for each in self._sources}
            report_transfer(size)  # the compaction reports no progress
        return results

    def save(self, tested: Outcome) -> Outcome:
        """Upload, check and publish the image if the test has passed. Return `tested` with the image's outcome."""
        if tested.exit_code:
            return _add_outcome(tested, "no image was saved, because the test restore has failed")
        try:
            if self._failure is not None:
                raise self._failure
            image = self._replace_image()
        except _NoRoom as error:
            report_notice(problem := f"no image was saved, because {error}")
            return _add_outcome(tested, problem)
        except _EXPECTED_ERRORS as error:
            reason = error.summary if isinstance(error, PrivateNodeFailed) else error
            report_error(problem := f"the backup can be restored, but its image could not be saved: {reason}")
            return _add_outcome(tested, problem)._replace(exit_code=1)
        fields = tested.fields | {"image": {"saved": True, "bytes": image.size}}
        return Outcome(fields, f"{tested.text}\nsaved an image of {format_size(image.size)}")

    def report(self, saved: Outcome, addresses: str, wait_timeout: float) -> None:
        """Tell the cluster the outcome of `save`. A node learns its own job's problem from the job's reports."""
        problem = "" if is_supervised() else saved.fields["image"].get("reason", "")
        record_image(self._store, addresses, wait_timeout, problem)

    def _replace_image(self) -> Image:
        store, directory = self._store, self._path / IMAGE_DIRECTORY
        databases = [self._describe(each) for each in self._sources]
        self._require_same_backups()
        delete_unpublished(store)
        self._make_room(sum(path.stat().st_size for path in directory.iterdir()))
        try:
            image = upload_image(
                store, databases, directory, lambda: _require_room(0, measure_store_room(store), store.name)
            )
            shutil.rmtree(self._path)
            self._check(image)
            self._require_same_backups()
            publish_image(store, image)
        except _EXPECTED_ERRORS:
            with suppress(BackupError):  # otherwise the next test restore or prune deletes the files
                delete_unpublished(store)
            raise
        return image

    def _require_same_backups(self) -> None:
        """Raise BackupError if a backup has left its location, where an image would keep its data."""
        for _, archive, _ in self._sources:
            latest = archive.read_latest_manifest()
            if latest is None or latest.backup != archive.manifest.backup:
                raise BackupError(f"{archive.store.name} was deleted, unmounted or replaced during the test")

    def _describe(self, source: RestorePoint) -> ImagedDatabase:
        archive = source.archive
        database_id = "" if source is self._sources[0] else source.name
        return ImagedDatabase(
            database_id, archive.manifest.backup, source.point, self.results[archive.store.name].last
        )

    def _make_room(self, size: int) -> None:
        """Make room for the image, and for a prune that rewrites all segments. The old image may have to go."""
        needed = size + sum(part.size for each in self._sources for part in each.archive.manifest.parts)
        room = measure_store_room(self._store)
        if room < needed:
            old_bytes = sum(file.size for file in list_unused_files(self._store, None))
            _require_room(needed, room + old_bytes, self._store.name)
            delete_images(self._store)

    def _check(self, image: Image) -> None:
        """Restore from the uploaded files, as far as a restore without later transactions would."""
        with open_image(self._store, image, self._path) as node:
            for source in self._sources:
                with node.connect(source.name) as target:
                    point = None if source.point == Z64 else source.point
                    restore_database(source, target, track_source, is_private=True, image_point=point)


def _replay(source: RestorePoint, node: PrivateNode) -> RestoreResult:
    """Commit a database's transactions, without the last steps of a restore, which choose oids and tids."""
    archive, point = source.archive, source.point
    begun, transactions, bytes_ = time.monotonic(), 0, 0

    def record_progress(count: int, done: int) -> None:
        nonlocal transactions, bytes_
        transactions, bytes_ = count, done
        on_progress(count, done)

    with node.connect(source.name) as target, track_source(source) as on_progress:
        begin_filling(target)
        replay_transactions(archive, point, target, record_progress, is_private=True)
        last, objects = target.read_point(), target.read(Call("size", pb.Size()), Z64).size.objects
    require_last(archive, archive.read_despite_merges(point, lambda: archive.last_transaction(point)), last)
    return RestoreResult(last, transactions, objects, bytes_, time.monotonic() - begun)


def _require_room(needed: int, room: float, where: str) -> None:
    if needed > room:
        raise _NoRoom(f"it needs {format_size(int(needed - room))} more free space in {where}")


@contextmanager
def _export_within_room(path: Path) -> Iterator[PrivateNode]:
    """Yield a node that exports its data. Raise _NoRoom if the disk runs short, where the node would wait."""
    is_short = threading.Event()
    try:
        # The export runs while the node stops, so the watch must end after the node.
        with ExitStack() as watch, PrivateNode(path, ImageStep.EXPORT) as node:
            is_short = watch.enter_context(node.killing_when(lambda: measure_room(path.parent) < 0))
            yield node
    except _EXPECTED_ERRORS:
        if is_short.is_set():
            raise _NoRoom(f"it needs more free space in {tempfile.gettempdir()}") from None
        raise


def _add_outcome(tested: Outcome, problem: str) -> Outcome:
    fields = tested.fields | {"image": {"saved": False, "reason": problem}}
    return Outcome(fields, f"{tested.text}\n{problem}", tested.exit_code)
