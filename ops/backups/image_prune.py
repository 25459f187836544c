"""The last steps of a prune and of a run, which keep a base image from outliving the data that it holds."""

from __future__ import annotations

import logging
import time

from raftstorage.client.backup.archive import Archive
from raftstorage.client.backup.locations import open_subdirectory
from raftstorage.client.backup.manifest import DATABASES, IMAGES
from raftstorage.client.backup.set_index import SetIndex
from raftstorage.client.backup.stores import DAMAGE_ERRORS, BackupError, Refused, Store
from raftstorage.ops.backups.images import (
    Image,
    ImagedDatabase,
    ImageUnusable,
    delete_description,
    delete_files,
    list_unused_files,
    read_image,
    require_continued,
)
from raftstorage.ops.supervision import report_error
from raftstorage.proto.settings.retention import Retention

log = logging.getLogger(__name__)

DAY_SECONDS = 86400
#: An upload that has added no file for this long was killed.
ABANDONED_UPLOAD_SECONDS = DAY_SECONDS


def prune_image(store: Store, keep: Retention) -> None:
    """Delete the image of the backup or set in `store` if it is obsolete, and the files of killed uploads.

    A failure is only reported, because the prune of the segments has succeeded.
    """
    try:
        if any(store.files(IMAGES)):
            _delete_obsolete(store, keep)
    except BackupError as error:
        problem = f"cannot prune {store.name}/{IMAGES}, which may have pruned data: {error}. Delete that folder"
        log.warning("%s", problem)
        report_error(problem)


def delete_orphaned_image(backups: SetIndex) -> list[str]:
    """Delete the set's image if it has a database whose directory was deleted. Returns warnings.

    The description goes last, so that the next run finishes an interrupted deletion.
    """
    store = backups.store
    try:
        image = _find_image(store)
        if image is None or not any(_is_deleted(backups, each) for each in image.databases[1:]):
            return []
        backups.archive("").require_present()  # an unmounted disk proves nothing
        stored = {each.stored for each in image.files}
        delete_files(store, [file for file in list_unused_files(store, None) if file.name in stored])
        if read_image(store) == image:  # otherwise a test restore has just replaced it
            delete_description(store)
    except DAMAGE_ERRORS:  # `backup verify` reports a corrupt description, and a prune deletes it
        return []
    except BackupError as error:
        return [f"the image in {store.name}/{IMAGES} may have a database whose directory was deleted: {error}"]
    return [f"deleted the image in {store.name}, because it had a database whose directory was deleted"]


def _find_image(store: Store) -> Image | None:
    try:
        return read_image(store)
    except Refused:  # under some access policies, a store answers 403 for a missing file
        if any(store.files(IMAGES)):
            raise
        return None


def _is_deleted(backups: SetIndex, database: ImagedDatabase) -> bool:
    """Return whether a named database's directory is gone, or has a backup that was started since."""
    store = open_subdirectory(backups.store, f"{DATABASES}/{database.id}")
    if not store.names():
        return True
    manifest = Archive(store, skip_corrupt=True).manifest
    return bool(manifest.number) and manifest.backup != database.backup


def _delete_obsolete(store: Store, keep: Retention) -> None:
    try:
        image = read_image(store)
    except DAMAGE_ERRORS:
        delete_description(store)
        image = None
    unused = list_unused_files(store, image)
    if image and (reason := _explain_obsolescence(image, SetIndex(store), keep)):
        delete_description(store)
        delete_files(store, set(list_unused_files(store, None)).difference(unused))
        log.warning("deleted the image in %s, because %s", store.name, reason)
    if all(abs(time.time() - file.time) >= ABANDONED_UPLOAD_SECONDS for file in unused):
        delete_files(store, unused)


def _explain_obsolescence(image: Image, backups: SetIndex, keep: Retention) -> str:
    """Return why the image must be deleted, or ""."""
    # The segments of an idle database continue its image for ever, even when a prune has removed its history.
    if abs(time.time() - image.time) >= keep.days * DAY_SECONDS:
        return "it is older than the days that the backup keeps"
    cut = backups.latest_cut()
    if cut and any(each.id not in cut.names for each in image.databases):
        return "it has a database that was dropped"
    try:
        for database in image.databases:
            archive = backups.archive(database.id)
            require_continued(database, archive, archive.manifest.last)
    except ImageUnusable as error:
        return str(error)
    return ""
