"""Gives each failure of RocksDB its kind. rocksdict passes on only a text, which no other module may interpret."""

from __future__ import annotations

import errno
import os
import re
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from raftstorage.node.engine.types import ERROR_TYPES, EngineError, EngineWriteError, TableCorrupt, is_disk_full

#: A failure to read a file. After a compaction has met such a failure, RocksDB fails every write with its text.
_READ_FAILURE = re.compile(
    r"^Corruption:|While (pread|reading file|open a file for random read|opening a file for sequentially)"
    r"|No such file or directory: while (link file|stat a file)"
)
#: The name of a directory may contain "blob" too, so the word counts only before the first path.
_BLOB_FILE = re.compile(r"^[^/]*\b[Bb]lob |\d\.blob\b")


def translate_error(action: str, error: Exception, *, is_write: bool = False) -> EngineError:
    """Return the EngineError for an exception of rocksdict. A read that fails for no known reason is corrupt."""
    text = str(error)
    message = f"cannot {action}: {text}"
    for number, error_type in ERROR_TYPES.items():
        if os.strerror(number) in text:
            return error_type(message, number)
    if is_write and not _READ_FAILURE.search(text):
        return EngineWriteError(message)
    return EngineError(message) if _BLOB_FILE.search(text) else TableCorrupt(message)


@contextmanager
def translate_errors(verb: str, *, is_write: bool = False) -> Iterator[None]:
    try:
        yield
    except Exception as error:
        raise translate_error(f"{verb} the database", error, is_write=is_write) from error


def translate_open_error(directory: Path, error: Exception) -> EngineError:
    """Like `translate_error`, for the opening of a database, which both reads and writes files."""
    is_write = isinstance(error, OSError) or str(error).startswith("IO error:")
    failure = translate_error(f"open the database in {directory}", error, is_write=is_write)
    if is_disk_full(failure):
        return failure.with_message(f"not enough disk space to open the database in {directory}: {error}")
    if failure.is_corrupt and os.strerror(errno.ENOENT) in str(error):
        hint = "A file is missing, which can happen if the directory was copied while the database was open"
        return failure.with_message(f"{failure}. {hint}")
    return failure


def is_skip_limit(error: Exception) -> bool:
    """Return whether an iterator has only reached its limit of skipped keys."""
    return "Too many internal keys skipped" in str(error)
