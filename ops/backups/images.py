"""A backup's base image: the files of the store that a test restore has built from the segments.

The image is a cache, so any of its files may be deleted at any time. DESCRIPTION makes an upload the image. That
name is fixed, so a backup never has two images. docs/reference/formats.md describes the files.
"""

from __future__ import annotations

import re
import secrets
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

import google_crc32c
from raftstorage.client.backup.archive import Archive, try_create
from raftstorage.client.backup.manifest import (
    FORMAT,
    IMAGES,
    Manifest,
    SegmentInfo,
    encode_checksummed,
    read_checksummed,
)
from raftstorage.client.backup.stores import DAMAGE_ERRORS, BackupError, Corrupt, File, Store
from raftstorage.ops.output.progress import track_bytes
from raftstorage.proto.stores.window import RequestWindow
from raftstorage.proto.tids import Z64
from raftstorage.proto.util.files import start_writeback

DESCRIPTION = f"{IMAGES}IMAGE.json"
READ_BYTES = 1 << 20
#: A file's name is the image's id and the file's number. Other files in the folder are never deleted.
_STORED_NAME = re.compile(rf"{IMAGES}[0-9a-f]{{16}}-[0-9a-f]{{16}}")
_LOCAL_NAME = re.compile(r"\w[\w.-]*")


class ImageUnusable(BackupError):
    """The image does not fit the segments, or the requested restore. The message is the reason."""


class ImagedDatabase(NamedTuple):
    """One database in an image.

    Attributes:
        id: The database's id in the backup set, which is also its name in the image. "" for the default database.
        backup: The id of the backup that it was restored from.
        point: The tid up to which the image has that backup's transactions.
        last: The last of those transactions.
    """

    id: str
    backup: str
    point: bytes
    last: bytes


class ImageFile(NamedTuple):
    """A file of the store. `name` is its name in a node's directory, and `stored` its name in the backup."""

    name: str
    stored: str
    size: int
    crc32c: int


class Image(NamedTuple):
    """The contents of DESCRIPTION. The default database is first. `time` is when the upload began."""

    time: float
    databases: Sequence[ImagedDatabase]
    files: Sequence[ImageFile]

    @property
    def size(self) -> int:
        return sum(each.size for each in self.files)


# ---- the rule for continuing an image --------------------------------------------------------------------------


def find_continuation(manifest: Manifest, after: bytes, point: bytes) -> list[SegmentInfo]:
    """Return the segments that lead from an image at the tid `after` to `point`. Raises ImageUnusable.

    A segment that was thinned to a later tid lacks deletions that the image still needs.
    """
    if point < after:
        raise ImageUnusable("it is later than the requested time")
    complete = manifest.without_segments([part.name for part in manifest.parts if part.restorable_from > after])
    if not complete.can_restore([(after, point)]):
        raise ImageUnusable("a pack or prune has removed transactions that follow it")
    return [part for part in complete.restore_chain(point) if part.last > after]


def require_continued(database: ImagedDatabase, archive: Archive, point: bytes) -> None:
    """Raise ImageUnusable unless `archive` has the history of `database`, and continues it up to `point`."""
    if archive.manifest.backup != database.backup:
        raise ImageUnusable("the backup of one of its databases was deleted, or started again")
    if database.point == Z64:
        return
    find_continuation(archive.manifest, database.point, point)
    if archive.last_transaction(database.point) != database.last:
        raise ImageUnusable("the backup no longer has its last transaction")


# ---- reading ---------------------------------------------------------------------------------------------------


def read_image(store: Store) -> Image | None:
    """Return the backup's image, or None if it has none. Raises BackupError."""
    if store.stat(DESCRIPTION) is None:
        return None
    try:
        return read_checksummed(DESCRIPTION, store, "image", _decode_image)
    except Corrupt:  # its advice is for a manifest
        raise Corrupt(f"{store.name}/{DESCRIPTION} is corrupt") from None


def _decode_image(fields: dict[str, Any]) -> Image:
    databases = [
        ImagedDatabase(each["id"], each["backup"], bytes.fromhex(each["point"]), bytes.fromhex(each["last"]))
        for each in fields["databases"]
    ]
    files = [
        ImageFile(each["name"], each["stored"], int(each["size"]), each["crc32c"]) for each in fields["files"]
    ]
    if databases[0].id or not all(_LOCAL_NAME.fullmatch(each.name) for each in files):
        raise ValueError("invalid name of a database or file")
    return Image(float(fields["time"]), databases, files)


def _encode_image(image: Image) -> bytes:
    databases = [each._asdict() | {"point": each.point.hex(), "last": each.last.hex()} for each in image.databases]
    files = [each._asdict() for each in image.files]
    return encode_checksummed({"format": FORMAT, "time": image.time, "databases": databases, "files": files})


def _stream_file(store: Store, file: ImageFile, on_bytes: Callable[[int], object]) -> Iterator[bytes]:
    """Yield a file in chunks. Raises BackupError, at the latest after the last chunk, if it is corrupt."""
    size = crc32c = 0
    for data in store.stream(file.stored):
        size += len(data)
        crc32c = google_crc32c.extend(crc32c, data)
        on_bytes(len(data))
        yield data
    if (size, crc32c) != (file.size, file.crc32c):
        raise Corrupt(f"{store.name}/{file.stored} is corrupt: its checksum does not match")


def _run_on_files(function: Callable[[ImageFile], object], files: Iterable[ImageFile]) -> None:
    """Call `function` for several files at a time. The small files go first, so that they widen the window."""
    with RequestWindow() as window:
        for _ in window.map(function, sorted(files, key=lambda file: file.size), lambda file: file.size):
            pass


def download_image(store: Store, image: Image, directory: Path) -> None:
    """Create `directory` with the image's files, and verify them. Raises BackupError or OSError."""

    def download(file: ImageFile) -> None:
        with (directory / file.name).open("xb") as target:
            for data in _stream_file(store, file, advance):
                target.write(data)
                start_writeback(target.fileno())

    directory.mkdir(parents=True)
    with track_bytes("fetching the image", image.size) as advance:
        _run_on_files(download, image.files)


def find_image_damage(store: Store) -> str:
    """Read the image's files, and return which is missing or corrupt, or "". Raises BackupError if unknown."""

    def check(file: ImageFile) -> None:
        for _ in _stream_file(store, file, advance):
            pass

    described = store.stat(DESCRIPTION)
    try:
        if image := read_image(store):
            with track_bytes("verifying the image", image.size) as advance:
                _run_on_files(check, image.files)
    except DAMAGE_ERRORS as error:
        if store.stat(DESCRIPTION) == described:  # otherwise the image was replaced or deleted meanwhile
            return str(error)
    return ""


# ---- writing and deleting --------------------------------------------------------------------------------------


def upload_image(
    store: Store, databases: Sequence[ImagedDatabase], directory: Path, before_file: Callable[[], object]
) -> Image:
    """Upload the files in `directory`, without publishing them. `before_file` may raise to stop the upload."""
    begun, image_id = time.time(), secrets.token_hex(8)
    checksums: dict[str, int] = {}

    def upload(file: ImageFile) -> None:
        before_file()
        crc32c = 0
        with (directory / file.name).open("rb") as source, store.open_writer(file.stored, file.size) as writer:
            while data := source.read(READ_BYTES):
                crc32c = google_crc32c.extend(crc32c, data)
                writer.write(data)
                advance(len(data))
        checksums[file.name] = crc32c

    files = [
        ImageFile(path.name, f"{IMAGES}{image_id}-{number:016x}", path.stat().st_size, 0)
        for number, path in enumerate(sorted(directory.iterdir()))
    ]
    with track_bytes("uploading the image", sum(each.size for each in files)) as advance:
        _run_on_files(upload, files)
    return Image(begun, databases, [each._replace(crc32c=checksums[each.name]) for each in files])


def publish_image(store: Store, image: Image) -> None:
    """Replace the backup's image with an upload. Raises BackupError."""
    delete_description(store)
    if not try_create(store, DESCRIPTION, _encode_image(image)):
        raise BackupError(f"another test restore has saved an image in {store.name} at the same time")
    delete_files(store, list_unused_files(store, image))


def list_unused_files(store: Store, image: Image | None) -> list[File]:
    """Return the files of other uploads than `image`: unfinished ones, and those of replaced images."""
    used = {each.stored for each in image.files} if image else set()
    return [file for file in store.files(IMAGES) if _STORED_NAME.fullmatch(file.name) and file.name not in used]


def delete_description(store: Store) -> bool:
    """Make the image's files unused, and return whether there was an image."""
    description = store.stat(DESCRIPTION)
    delete_files(store, [description] if description else [])
    return description is not None


def delete_files(store: Store, files: Iterable[File]) -> None:
    """Delete files of images. Unlike the backup's own files, they need no verified replacement."""
    with RequestWindow() as window:
        for _ in window.map(lambda file: store.remove(file.name), files):
            pass


def delete_unpublished(store: Store) -> None:
    """Delete every upload but the image. A test restore that is still uploading then fails its check."""
    image = None
    with suppress(*DAMAGE_ERRORS):
        image = read_image(store)
    delete_files(store, list_unused_files(store, image))


def delete_images(store: Store) -> bool:
    """Delete the image and every unfinished upload, and return whether there was any."""
    is_described = delete_description(store)
    files = list_unused_files(store, None)
    delete_files(store, files)
    return is_described or bool(files)
