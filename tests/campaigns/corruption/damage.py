"""The kinds of file and of damage."""

from __future__ import annotations

import os
import random
from pathlib import Path
from typing import NamedTuple

from raftstorage.node.snapshots.install import current_database

BLOCK_BYTES = 4096
DAMAGES = ("bit", "zeros", "truncated", "deleted", "eio")
#: A table ends with its filter, index and properties. In the campaign's table, they are longer than this.
TABLE_TAIL_BYTES = 2000


class FileKind(NamedTuple):
    """A pattern below the node's directory, and the kind of item whose data gets damaged, if any."""

    pattern: str
    item: str = ""


FILES = {
    "table": FileKind("{db}/*.sst", "page"),
    "table-index": FileKind("{db}/*.sst"),
    "rocksdb-blob": FileKind("{db}/*.blob", "document"),
    "linked-blob": FileKind("{db}/*.kept", "image"),
    "logged-blob": FileKind("log/*", "recent image"),
    "log": FileKind("log/*"),
    "manifest": FileKind("{db}/MANIFEST-*"),
    "current": FileKind("{db}/CURRENT"),
    "options": FileKind("{db}/OPTIONS-*"),
    "node.json": FileKind("node.json"),
    "starts": FileKind("starts"),
}


def locate(directory: Path, kind: str, data: bytes, rng: random.Random) -> tuple[Path, int]:
    """Return a file of this kind and an offset in it: within `data` if that is given, and otherwise at random."""
    paths = sorted(directory.glob(FILES[kind].pattern.format(db=current_database(directory).name)))
    if kind == "table-index":
        path = max(paths, key=lambda each: each.stat().st_size)
        return path, path.stat().st_size - rng.randrange(1, TABLE_TAIL_BYTES)
    if not data:
        return paths[-1], rng.randrange(paths[-1].stat().st_size)
    for path in paths:
        if (offset := path.read_bytes().find(data[700:732])) >= 0:
            return path, offset
    raise AssertionError(f"the data is in no file of the kind {kind}")


def damage_file(path: Path, offset: int, damage: str) -> None:
    """Damage a file at `offset`. As with a disk fault, its times stay the same."""
    if damage == "deleted":
        path.unlink()
        return
    before = path.stat()
    with path.open("r+b", buffering=0) as file:
        if damage == "truncated":
            file.truncate(offset)
        elif damage == "zeros":
            start = offset - offset % BLOCK_BYTES
            os.pwrite(file.fileno(), bytes(min(BLOCK_BYTES, before.st_size - start)), start)
        else:
            os.pwrite(file.fileno(), bytes([os.pread(file.fileno(), 1, offset)[0] ^ 1]), offset)
    os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))
