"""Finds the copies of the databases that a data directory can hold beside its active database."""

from __future__ import annotations

from pathlib import Path

from raftstorage.node.datadir.foreign_files import TEST_RESTORE_PREFIX
from raftstorage.node.datadir.integrity_record import PREVIOUS_DATABASE
from raftstorage.node.engine.store.blob_files import SUFFIX, TEMPORARY_SUFFIX, BlobFiles
from raftstorage.node.snapshots.install import INITIAL_DATABASE, REMOVED_PREFIX, current_database

_INACTIVE_PATTERNS = (
    INITIAL_DATABASE,
    f"{INITIAL_DATABASE}-*",
    f"{REMOVED_PREFIX}*",
    PREVIOUS_DATABASE,
    "incoming/files/*",
)


def list_inactive_databases(directory: Path) -> list[Path]:
    """Return the databases that are being fetched, were replaced, or that an operator has copied.

    Raises InstallError or OSError.
    """
    found = {path for pattern in _INACTIVE_PATTERNS for path in directory.glob(pattern)}
    return sorted(found - {directory / current_database(directory).name})


def list_snapshots(directory: Path) -> set[Path]:
    """Return the Raft snapshots and the copies of checks, under the names that they have once complete."""
    return {path.with_suffix("") for path in directory.glob("snapshots/*")}


def list_unregistered_links(files: BlobFiles) -> set[Path]:
    """Return the links that are being created, or that a failure has left. Only a restart finds the latter."""
    directory = files.path("").parent
    found = {path for suffix in (SUFFIX, TEMPORARY_SUFFIX) for path in directory.glob(f"*{suffix}")}
    return found - {files.path(name) for name in files.sizes()}


def has_test_restore(directory: Path) -> bool:
    return any(directory.glob(f"test-restore/{TEST_RESTORE_PREFIX}*"))
