"""Recognizes `embedded:DIR/NAME`, which looks like the address of a named database, but is a new directory."""

from __future__ import annotations

import os
import tempfile
from functools import partial
from pathlib import Path

from raftstorage.node.datadir.identity import DirectoryError
from raftstorage.node.engine.catalog import read_names
from raftstorage.node.engine.store.rocksdb import peek_meta
from raftstorage.node.engine.types import EngineError
from raftstorage.node.snapshots.install import InstallError, current_database
from raftstorage.proto.addresses import EMBEDDED_PREFIX
from raftstorage.proto.util.text import quote_argument


def _read_database_names(directory: Path) -> dict[str, int]:
    """Return the database numbers by name. rocksdict rewrites its JSON file even to read, so it gets links."""
    with tempfile.TemporaryDirectory() as links:
        for file in (directory / current_database(directory).name).iterdir():
            if file.suffix != ".json":
                Path(links, file.name).symlink_to(file)
        return read_names(partial(peek_meta, Path(links)))


def refuse_database_name(path: Path) -> None:
    """Raise DirectoryError if `path` does not exist, and its parent directory holds a database of that name.

    Opening the path would create an empty database, which looks like a failed restore. The parent is neither
    locked nor changed. A name that cannot be read from its catalog is not refused.
    """
    parent, name = path.parent, path.name
    if os.path.lexists(path) or not os.path.exists(parent / "node.json"):  # noqa: PTH110 - it never raises
        return
    try:
        number = _read_database_names(parent).get(name)
    except (OSError, EngineError, InstallError):
        return
    if number is None:
        return
    advice = f"That is its default database, so open {EMBEDDED_PREFIX}{parent}"
    if number:
        advice = (
            f"An embedded directory serves only its default database, so open HOST:PORT/{name} on a node that "
            "serves the directory. To start a node on a restored directory, run `raftstorage serve --dir "
            f"{quote_argument(parent)} --listen 127.0.0.1:7441`"
        )
    raise DirectoryError(f"cannot open {path}: {parent} holds a database named {name!r}. {advice}")
