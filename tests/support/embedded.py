"""Finds the process that runs an embedded database."""

from pathlib import Path

from raftstorage.node.datadir.identity import find_lock_holder


def owner(directory: Path) -> int | None:
    """Return the pid of the process that owns the directory, or None."""
    with (directory / "lock").open() as lock:
        return find_lock_holder(lock.fileno())
