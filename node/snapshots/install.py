"""Switches a node to a received snapshot by atomically replacing `database`, the file that names its database."""

from __future__ import annotations

import json
import logging
import re
from dataclasses import dataclass
from pathlib import Path

from raftstorage.node.snapshots.files import SYSTEM_FILES, SnapshotFiles, remove_tree, write_durably
from raftstorage.node.snapshots.types import SnapshotError

log = logging.getLogger(__name__)

POINTER_FILE = "database"
#: Name of the database directory until the first snapshot is installed.
INITIAL_DATABASE = "db"
#: A database directory gets this prefix before it is deleted, so that a partly deleted database is never opened.
REMOVED_PREFIX = "removed-"
#: An empty file with this prefix records that the node has fetched or is replacing the database of that name. The
#: name alone proves nothing: `db-2026-12` may be an operator's copy.
DISPOSABLE_PREFIX = "disposable-"

_NAME = re.compile(r"db(-[1-9][0-9]{0,18}-[1-9][0-9]{0,18})?")
#: The entries of a data directory that installing a snapshot can delete or overwrite.
GENERATED_NAME = re.compile(rf"{POINTER_FILE}(\.tmp)?|({REMOVED_PREFIX}|{DISPOSABLE_PREFIX})?{_NAME.pattern}")


class InstallError(SnapshotError):
    """The `database` file is missing or invalid, or names a directory that does not exist."""


@dataclass(frozen=True, slots=True)
class InstalledDatabase:
    """The node's active database directory.

    `index` and `term` identify the last log entry of the snapshot that it came from. Both are 0 for the initial
    database `db`.
    """

    name: str = INITIAL_DATABASE
    index: int = 0
    term: int = 0


def database_name(index: int, term: int) -> str:
    """Return the directory name for a snapshot whose last log entry has the given index and term."""
    return f"{INITIAL_DATABASE}-{index}-{term}"


def current_database(directory: Path, files: SnapshotFiles = SYSTEM_FILES) -> InstalledDatabase:
    """Return the active database of the node whose data directory is `directory`.

    The database directory exists, except for `db` on a new node. Raises InstallError if the `database` file is
    invalid, and OSError if the file cannot be read.
    """
    try:
        text = files.read_all(directory / POINTER_FILE)
    except FileNotFoundError:
        return InstalledDatabase()
    try:
        found = json.loads(text)
        installed = InstalledDatabase(found["name"], found["index"], found["term"])
        _check(installed)
    except (ValueError, KeyError, TypeError) as error:
        raise InstallError(f"{directory / POINTER_FILE} does not name a valid database: {error!r}") from error
    if installed.name != INITIAL_DATABASE and not files.is_directory(directory / installed.name):
        raise InstallError(f"{directory / POINTER_FILE} names the database {installed.name}, which does not exist")
    return installed


def switch_database(
    directory: Path, name: str, index: int, term: int, files: SnapshotFiles = SYSTEM_FILES
) -> None:
    """Durably make the directory `name` the node's active database.

    The directory must be complete and durable, as `SnapshotFetcher` leaves it. After a crash during the call,
    either the old or the new database is active.

    Raises:
        InstallError: The arguments are invalid, or the directory does not exist.
        OSError: It is unknown which database the next startup will use, so the process must exit.
    """
    installed = InstalledDatabase(name, index, term)
    try:
        _check(installed)
    except (ValueError, TypeError) as error:
        raise InstallError(str(error)) from error
    if not files.is_directory(directory / name):
        raise InstallError(f"database directory {directory / name} does not exist")
    if (replaced := current_database(directory, files).name) != INITIAL_DATABASE:
        mark_disposable(directory / replaced, files)
    content = {"name": name, "index": index, "term": term}
    write_durably(files, directory / POINTER_FILE, json.dumps(content).encode() + b"\n")


def mark_disposable(path: Path, files: SnapshotFiles = SYSTEM_FILES) -> None:
    """Durably allow `remove_stale_databases` to delete the database `path`, unless it is active by then."""
    files.close(files.create_empty(path.with_name(DISPOSABLE_PREFIX + path.name)))
    files.sync_directory(path.parent)


def remove_stale_databases(directory: Path, files: SnapshotFiles = SYSTEM_FILES) -> None:
    """Remove disposable databases, and the temporary files of an interrupted install. Call this at startup.

    Raises InstallError, and removes nothing, if the active database cannot be determined. Raises OSError if a file
    operation fails.
    """
    keep = current_database(directory, files)
    names = [name for name in files.names(directory) if GENERATED_NAME.fullmatch(name)]
    inactive = [n for n in names if _NAME.fullmatch(n) and n != keep.name and files.is_directory(directory / n)]
    if inactive and keep.name not in names:
        raise InstallError(
            f"{directory / POINTER_FILE} is missing, so the active database is unknown (found: "
            f"{', '.join(inactive)}). Replace this node, or create that file for the database db-INDEX-TERM, "
            'with the content {"name": "db-INDEX-TERM", "index": INDEX, "term": TERM}'
        )
    if inactive:  # the rename of the `database` file must be durable before the old database is removed
        files.sync_directory(directory)
    for name in inactive:
        if name == INITIAL_DATABASE or DISPOSABLE_PREFIX + name in names:
            log.info("removing stale database %s; the active database is %s", directory / name, keep.name)
            remove_database(directory / name, files)
        else:
            log.warning(
                "the node does not use %s, but has no record of creating it, and keeps it", directory / name
            )
    for name in filter(GENERATED_NAME.fullmatch, files.names(directory)):
        if name.startswith(REMOVED_PREFIX) and files.is_directory(directory / name):
            remove_tree(files, directory / name)
        elif name.startswith(DISPOSABLE_PREFIX) or name == POINTER_FILE + ".tmp":
            files.remove(directory / name)


def remove_database(path: Path, files: SnapshotFiles = SYSTEM_FILES) -> None:
    """Rename a database directory and then delete it, if it exists. Raises OSError on failure."""
    renamed = path.with_name(REMOVED_PREFIX + path.name)
    remove_tree(files, renamed)
    if files.is_directory(path):
        files.rename(path, renamed)
        files.sync_directory(path.parent)
        remove_tree(files, renamed)
        if (marker := DISPOSABLE_PREFIX + path.name) in files.names(path.parent):
            files.remove(path.with_name(marker))


def _check(installed: InstalledDatabase) -> None:
    """Raise ValueError or TypeError unless the directory name matches the index and term."""
    name, index, term = installed.name, installed.index, installed.term
    if type(index) is not int or type(term) is not int:
        raise TypeError("index and term must be integers")
    expected = INITIAL_DATABASE if index == 0 and term == 0 else database_name(index, term)
    if not _NAME.fullmatch(expected) or name != expected:
        raise ValueError(f"{name!r} is not the database name for index {index} and term {term}")
