"""Starts a restore into a directory from the backup's base image."""

from __future__ import annotations

import logging
import shutil
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import cache
from pathlib import Path
from typing import NamedTuple

from raftstorage.client.backup.set_index import get_set_id, open_enclosing_store
from raftstorage.client.backup.stores import BackupError, Store
from raftstorage.ops.backups.backup_set import RestorePoint
from raftstorage.ops.backups.images import Image, ImageUnusable, download_image, read_image, require_continued
from raftstorage.ops.backups.private_node import PrivateNode, warn_of_wait
from raftstorage.proto.databases import DEFAULT_DATABASE
from raftstorage.proto.settings.images import IMAGE_DIRECTORY, ImageStep
from raftstorage.proto.tids import Z64

log = logging.getLogger(__name__)


class ImagePlan(NamedTuple):
    """An image that a restore can start from, and the source that continues each of its databases, in order."""

    store: Store
    image: Image
    sources: Sequence[RestorePoint]

    @property
    def points(self) -> dict[str, bytes]:
        """The tid up to which the image has each database's transactions, by the name to restore it under."""
        pairs = zip(self.sources, self.image.databases, strict=True)
        return {source.name: database.point for source, database in pairs if database.point != Z64}


def plan_restore(sources: Sequence[RestorePoint]) -> ImagePlan | None:
    """Return how to restore `sources` from the image, or None without an image. The default database is first.

    Raises ImageUnusable if the image does not fit, and another BackupError if it cannot be read.
    """
    store = sources[0].archive.store
    image = read_image(open_enclosing_store(store))
    if image is None:
        return None
    if get_set_id(store):
        raise ImageUnusable("a named database is restored on its own")
    by_id = {get_set_id(each.archive.store): each for each in sources[1:]} | {"": sources[0]}
    if any(each.id not in by_id for each in image.databases):
        raise ImageUnusable("it has a database that this restore does not want")
    for database in image.databases:
        require_continued(database, by_id[database.id].archive, by_id[database.id].point)
    return ImagePlan(store, image, [by_id[each.id] for each in image.databases])


@contextmanager
def open_image(
    store: Store, image: Image, path: Path, on_warning: Callable[[str], None] = warn_of_wait
) -> Iterator[PrivateNode]:
    """Create the data directory `path` from an image, and yield its node. Raises BackupError or OSError."""
    download_image(store, image, path / IMAGE_DIRECTORY)
    with PrivateNode(path, ImageStep.ADOPT, on_warning) as node:
        for database in image.databases:
            with node.connect(database.id or DEFAULT_DATABASE) as target:
                if target.read_point() != database.last:
                    raise BackupError(f"its files do not end with the transaction {database.last.hex()}")
        yield node


@contextmanager
def open_yielding_image(
    plan: ImagePlan, path: Path, estimate_segments: Callable[[], int]
) -> Iterator[PrivateNode]:
    """Like `open_image`, but raise ImageUnusable if the disk fills, and would fit a restore from the segments.

    An image needs all later transactions, whereas the segments can omit what a later pack has removed. If they do
    not fit either, the node keeps its work, and waits for space. `estimate_segments` runs in another thread.
    """
    estimate_once = cache(estimate_segments)
    is_killed = threading.Event()
    is_waiting = False

    def do_only_segments_fit() -> bool:
        """Decide once in each shortage. Space that the operator frees later is meant for the work so far."""
        nonlocal is_waiting
        reserve = node.unmet_reserve
        was_waiting = is_waiting
        is_waiting = reserve is not None
        if reserve is None or was_waiting:
            return False
        with suppress(BackupError, OSError):  # without proof, the work is kept
            room = shutil.disk_usage(path).free + _measure_directory(path) - reserve
            if estimate_once() <= room:
                return True
        warn_of_wait("a restore from the segments may not fit either")
        return False

    try:
        with (
            open_image(plan.store, plan.image, path, log.warning) as node,
            node.killing_when(do_only_segments_fit) as is_killed,
        ):
            yield node
    except Exception:
        if is_killed.is_set():
            raise ImageUnusable("with the transactions after it, it fills the disk") from None
        raise


def _measure_directory(path: Path) -> int:
    """Return the disk space that deleting a directory frees. A file with several links counts once."""
    blocks = {found.st_ino: found.st_blocks for found in map(Path.lstat, path.rglob("*"))}
    return 512 * sum(blocks.values())


def name_databases(node: PrivateNode, plan: ImagePlan) -> None:
    """Give the image's named databases, whose names are their ids, the names that the restore wants."""
    for database, source in zip(plan.image.databases[1:], plan.sources[1:], strict=True):
        if source.name != database.id:
            node.catalog.rename(database.id, source.name)
