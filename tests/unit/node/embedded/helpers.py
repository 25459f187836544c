"""Shared fixtures and helpers for tests of `embedded:` storages."""

from __future__ import annotations

from pathlib import Path

from raftstorage.node.datadir.identity import DirectoryLocked, NodeDirectory


def directory(address: str) -> Path:
    return Path(address.removeprefix("embedded:"))


def locked(address: str) -> bool:
    """Return whether any process has locked the directory."""
    try:
        NodeDirectory.open(directory(address)).close()
    except DirectoryLocked:
        return True
    return False
