"""Keeps a base image from taking the disk space that the backup or a node needs."""

from __future__ import annotations

import errno
import logging
import os
import re
import shutil
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from raftstorage.client.backup.manifest import IMAGES
from raftstorage.client.backup.set_index import open_enclosing_store
from raftstorage.client.backup.stores import BackupError, Store
from raftstorage.ops.backups.images import delete_images
from raftstorage.proto.settings.upkeep import RESERVE_VARIABLE
from raftstorage.proto.stores.locations import parse_location

log = logging.getLogger(__name__)

#: An image leaves this share of a disk free, within the bounds. That exceeds a node's default reserve.
SPARE_SHARE = 1 / 8
MIN_SPARE_BYTES, MAX_SPARE_BYTES = 512 << 20, 8 << 30
#: Object stores have no common status for a full bucket.
_FULL_BUCKET = re.compile(r"QuotaExceeded|quota is reached|StorageFull|Insufficient Storage")


def measure_room(directory: Path) -> int:
    """Return how many more bytes an image may take on the disk of `directory`. Negative if it has to yield."""
    usage = shutil.disk_usage(directory)
    spare = min(max(MIN_SPARE_BYTES, int(usage.total * SPARE_SHARE)), MAX_SPARE_BYTES)
    reserve, _, node = os.environ.get(RESERVE_VARIABLE, "").partition(" ")
    if node and Path(node).stat().st_dev == directory.stat().st_dev:
        spare += int(reserve)
    return usage.free - spare


def measure_store_room(store: Store) -> float:
    """Like `measure_room`, for a backup's store. A bucket does not report its free space."""
    location = parse_location(store.name)
    return measure_room(location) if isinstance(location, Path) else float("inf")


@contextmanager
def yielding_image(store: Store) -> Iterator[None]:
    """Delete the image if the disk is short of space, or if the block's writes to the backup find none.

    `store` may be one database's backup in a set. The block's error is still raised, and its retry has the space.
    """
    with suppress(BackupError, OSError):  # the block reports a store that fails
        if measure_store_room(store) < 0 and any(open_enclosing_store(store).files(IMAGES)):
            _delete_for_space(store)
    try:
        yield
    except BackupError as error:
        if _is_store_full(store, error):
            with suppress(BackupError):
                _delete_for_space(store)
        raise


def _is_store_full(store: Store, error: BackupError) -> bool:
    cause: BaseException = error
    while cause.__cause__ is not None:
        cause = cause.__cause__
    if isinstance(parse_location(store.name), Path):
        return isinstance(cause, OSError) and cause.errno in (errno.ENOSPC, errno.EDQUOT)
    return bool(_FULL_BUCKET.search(str(cause)))


def _delete_for_space(store: Store) -> None:
    root = open_enclosing_store(store)
    if delete_images(root):
        log.warning("warning: deleted the image in %s, because the backup needs its space", root.name)
