"""Keeps FileStorage from destroying data when it opens a Data.fs that a URI or a ZConfig section names.

FileStorage truncates a file at a corrupt transaction, or in read-only mode takes that for the file's end. When it
creates a file, it deletes the whole blob directory.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, closing, suppress
from itertools import chain
from pathlib import Path
from typing import Any

from raftstorage.ops.output.errors import CommandError
from raftstorage.ops.output.progress import track_bytes
from raftstorage.ops.output.terminal import echo
from raftstorage.ops.transfer.blob_directory import (
    SourceBlobDirectory,
    list_blob_names,
    prepare_blob_directory,
    remove_staged_blobs,
    require_datafs_layout,
    require_unused,
    write_claim,
)
from raftstorage.ops.transfer.datafs_reader import Corruption, DataFile, NotADataFile
from raftstorage.proto.util.files import open_durably, sync_name
from raftstorage.proto.util.presence import exists, is_directory, is_file
from raftstorage.proto.util.privacy import PRIVATE_FILE_MODE
from zc.lockfile import LockError, LockFile
from ZODB.FileStorage import FileStorage, packed_version
from ZODB.FileStorage.format import TRANS_HDR_LEN, CorruptedError
from ZODB.POSException import StorageError

#: An earlier export has this suffix while it is being erased. Its records say which blobs are left to delete.
ERASED_SUFFIX = ".export.erased"
#: The file with this suffix records the path of an export's blob directory, relative to the Data.fs. After
#: it, separated by null bytes, come the names of the blob files that the directory had before it was recorded.
BLOB_DIR_SUFFIX = ".export.blobs"


class SourceFileStorage(FileStorage):  # type: ignore[misc]
    """A read-only FileStorage that raises CommandError at any damage, when it is opened or iterated."""

    def __init__(self, path: Path, blob_dir: str | None = None) -> None:
        with ExitStack() as stack:
            self._reader = reader = stack.enter_context(_open_reader(path))
            reader.load_checkpoint()
            with track_bytes("checking the file", reader.size) as advance:
                self._last_finished, _ = reader.scan_headers(advance)
            self._refuse_damage(reader.corruptions)
            reader.save_checkpoint()
            try:
                super().__init__(str(path), read_only=True, blob_dir=blob_dir)
            except (CorruptedError, StorageError) as error:  # without an index, FileStorage reads all records
                raise self._damage_error(f"({error})") from None
            stack.pop_all()

    def lastTransaction(self) -> bytes:  # noqa: N802
        return self._last_finished

    def iterator(self, start: bytes | None = None, stop: bytes | None = None) -> Iterator[Any]:
        found = self._reader.known_corruptions.values()
        for transaction in self._reader.iterator(start, stop):
            self._refuse_damage(found, exit_code=1)
            yield transaction
        self._refuse_damage(found, exit_code=1)

    def close(self) -> None:
        self._reader.close()
        super().close()

    def _refuse_damage(self, corruptions: Iterable[Corruption], exit_code: int = 2) -> None:
        if damage := _find_damage(corruptions):
            raise self._damage_error(f"at {damage.offset}: {damage.reason}", exit_code)

    def _damage_error(self, details: str, exit_code: int = 2) -> CommandError:
        return CommandError(
            f"{self._reader.path} is corrupt {details}. It was not modified. To skip the damage and copy the "
            "rest, import the file by its plain path, with --blob-dir if it has blobs",
            exit_code,
        )


def _open_reader(path: Path) -> DataFile:
    try:
        return DataFile(path)
    except FileNotFoundError:
        raise CommandError(f"no such file: {path}", 2) from None
    except NotADataFile as error:
        raise CommandError(str(error), 2) from None


def _find_damage(corruptions: Iterable[Corruption]) -> Corruption | None:
    """Return the first range that may have held a committed transaction, which is longer than its header."""
    return next((each for each in corruptions if not each.harmless and each.size >= TRANS_HDR_LEN), None)


def has_data(path: Path) -> bool:
    return is_file(path) and path.stat().st_size > len(packed_version)


def require_intact(path: Path) -> bool:
    """Raise CommandError if a target is corrupt. Return whether it ends with an unfinished transaction."""
    with _open_reader(path) as file, track_bytes("checking the file", file.size) as advance:
        file.scan_headers(advance)
    if damage := _find_damage(file.corruptions):
        raise CommandError(f"{path} is corrupt {damage}. It was not modified", 2)
    return bool(file.corruptions)


def lock_error(path: Path, error: LockError) -> CommandError:
    if isinstance(reason := error.__context__, BlockingIOError):
        return CommandError(f"{path} is in use by another process", 1)
    return CommandError(f"{path} cannot be locked: {reason}", 1)


def prepare_target(path: Path, blob_dir: Path | None, *, create: bool, is_own_blob_dir: bool) -> None:
    """Leave an intact Data.fs at `path`, so that FileStorage has nothing to create or repair.

    Args:
        create: Erase an existing file.
        is_own_blob_dir: The directory is FileStorage's, so `create` applies to its blobs too. The blobs of a
            BlobStorage around the FileStorage stay.
    """
    try:
        if not create and exists(path):
            if has_data(path) and require_intact(path):
                # This truncates the unfinished transaction, but would still report its tid as the last one.
                FileStorage(str(path)).close()
            return
        with closing(LockFile(f"{path}.lock")):
            if create:
                _erase(path, blob_dir, with_blobs=is_own_blob_dir)
            if blob_dir is not None:
                require_unused(blob_dir, str(path))
                if is_own_blob_dir:
                    prepare_blob_directory(blob_dir)
                    _record_blob_directory(path, blob_dir)
            create_datafs(path)
    except LockError as error:
        raise lock_error(path, error) from None


def create_datafs(path: Path) -> None:
    """Create an empty Data.fs that other accounts cannot read. Raises FileExistsError if `path` exists."""
    path.touch(PRIVATE_FILE_MODE, exist_ok=False)
    path.write_bytes(packed_version)
    hide_transaction_buffer(path)


def hide_transaction_buffer(path: Path) -> None:
    """Create the file through which FileStorage copies each transaction, which it would leave open to all."""
    Path(f"{path}.tmp").touch(PRIVATE_FILE_MODE)


def _erase(path: Path, blob_dir: Path | None, *, with_blobs: bool) -> None:
    """Delete a Data.fs, and with `with_blobs` the blob files that it has added. Resumes after an interruption."""
    erased = Path(f"{path}{ERASED_SUFFIX}")
    earlier = path if is_file(path) else erased
    if blob_dir is not None and not is_directory(blob_dir):
        blob_dir = None
    if blob_dir is not None and not (
        _is_blob_directory_of(earlier, path, blob_dir) if with_blobs else has_data(earlier)
    ):
        require_unused(blob_dir, str(path))
    Path(f"{path}.index").unlink(missing_ok=True)
    if earlier == path:  # nobody must take the file for a complete export while its blobs disappear
        path.replace(erased)
        sync_name(path)
    if blob_dir is not None:
        write_claim(blob_dir, str(path))
        if with_blobs:
            remove_staged_blobs(blob_dir)
            kept = _record_blob_directory(path, blob_dir)
            for blob in _list_blobs(erased, blob_dir):
                if os.fsencode(blob.name) not in kept:
                    _remove_blob(blob)
    erased.unlink(missing_ok=True)


def _read_record(path: Path) -> tuple[Path | None, set[bytes]]:
    """Return an export's recorded blob directory, if that still exists, and the blob names to keep there."""
    with suppress(FileNotFoundError):  # an older release wrote the export, or the directory has moved
        directory, *kept = Path(f"{path}{BLOB_DIR_SUFFIX}").read_bytes().split(b"\0")
        return (path.parent / os.fsdecode(directory)).resolve(strict=True), set(kept)
    return None, set()


def _record_blob_directory(path: Path, blob_dir: Path) -> set[bytes]:
    """Record an export's blob directory. Return the names of the blob files that no export may delete.

    All copies of a database give their blobs the same names. So the files that precede the record may be another
    copy's, and after a pack of the source no export could write them again.
    """
    recorded, kept = _read_record(path)
    if recorded is not None and recorded.samefile(blob_dir):
        kept = kept and kept & list_blob_names(blob_dir)
    elif kept := list_blob_names(blob_dir):
        echo(
            f"warning: exports will not delete the blob files that are now in {blob_dir}, because nothing records "
            f"that they belong to {path}. To reclaim their space, first export to a new file and a new blob "
            "directory. Then delete the old directory, if nothing else uses it",
            err=True,
        )
    record, temporary = Path(f"{path}{BLOB_DIR_SUFFIX}"), Path(f"{path}{BLOB_DIR_SUFFIX}.tmp")
    temporary.unlink(missing_ok=True)  # never write through a link
    with open_durably(record, "xb", temporary=temporary) as file:
        file.write(b"\0".join([os.fsencode(os.path.relpath(blob_dir.resolve(), path.parent.resolve())), *kept]))
    return kept


def _is_blob_directory_of(earlier: Path, path: Path, blob_dir: Path) -> bool:
    """Return whether the file `earlier`, which was exported to `path`, may have used the directory.

    No other directory counts while the recorded directory still has the file's blobs.
    """
    recorded, kept = _read_record(path)
    if recorded is not None and recorded.samefile(blob_dir):
        return any(_list_blobs(earlier, blob_dir)) or list_blob_names(blob_dir) <= kept
    return not (recorded and any(_list_blobs(earlier, recorded))) and any(_list_blobs(earlier, blob_dir))


def _list_blobs(path: Path, blob_dir: Path) -> Iterator[Path]:
    """Yield the existing blob files that the readable records of a Data.fs name."""
    blobs = SourceBlobDirectory(blob_dir, require_datafs_layout(blob_dir))
    if has_data(path):
        with suppress(NotADataFile), DataFile(path) as file:
            for record in chain.from_iterable(file.iterator()):
                if blobs.has_file(record.oid, record.tid):
                    yield Path(blobs.get_path(record.oid, record.tid))


def _remove_blob(blob: Path) -> None:
    """Delete a blob file and its empty parents. The blob directory itself stays, because it holds the claim."""
    blob.unlink()
    with suppress(OSError):
        for parent in blob.parents:
            parent.rmdir()
