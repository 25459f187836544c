"""Provokes failures of the real RocksDB, and prints their kinds. `test_rocksdb_errors` runs this program."""

import json
import os
import random
import resource
import struct
import sys
from contextlib import ExitStack
from pathlib import Path

from raftstorage.node.engine.store.rocksdb import RocksStore
from raftstorage.node.engine.types import EngineError, is_disk_full

from tests.campaigns.corruption.damage import damage_file


def write(store):
    rng = random.Random(0)
    store.write([("records", b"%016d" % number, rng.randbytes(500)) for number in range(100)])
    store.write([("blobs", bytes(16), rng.randbytes(100_000))])
    store.flush()


def inject(fault, path, undo):
    stat = path.stat()
    if fault == "eio":
        with Path(os.environ["BAD_SECTOR"]).open("r+b") as sector:
            sector.write(struct.pack("4Q", stat.st_dev, stat.st_ino, stat.st_size // 4, stat.st_size // 4 + 1))
        undo.callback(os.open, path, os.O_RDONLY)  # no new file may get this inode
    elif fault == "denied":
        path.chmod(0)
    elif fault == "sync":
        (trigger := Path(os.environ["NEMESIS_TRIGGER"])).write_text("eio")
        undo.callback(trigger.unlink)
    elif fault == "full":
        for number in range(int(path.stem) + 1, 50):
            path.with_name(f"{number:06}.sst").symlink_to("/dev/full")
    elif fault == "descriptors":
        limits = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (0, limits[1]))
        undo.callback(resource.setrlimit, resource.RLIMIT_NOFILE, limits)
    elif fault != "none":
        damage_file(path, stat.st_size // 4, fault)


def provoke(directory, operation, fault, pattern):
    store = RocksStore(directory)
    write(store)
    write(store)
    store.close()
    store = None if operation == "open" else RocksStore(directory)
    operations = {
        "open": lambda: RocksStore(directory),
        "open-twice": lambda: RocksStore(directory),
        "get": lambda: [store.get("records", b"%016d" % number) for number in range(100)],
        "scan": lambda: [list(store.scan(family, b"")) for family in ("records", "blobs")],
        "compact": lambda: (store._db.compact_range(None, None), write(store)),
        "flush": lambda: write(store),
        "copy": lambda: store.checkpoint(directory / "copy"),
        "copy-nowhere": lambda: store.checkpoint(directory / "missing/copy"),
    }
    with ExitStack() as undo:
        inject(fault, max(directory.glob(pattern)), undo)
        try:
            operations[operation]()
        except EngineError as error:
            return type(error).__name__ + ", full" * is_disk_full(error), str(error)
    return "no error", ""


if __name__ == "__main__":
    parent, cases = Path(os.environ["NEMESIS_DISK"]), enumerate(sys.argv[1:])
    # The directory's name must not be mistaken for a blob file.
    print(json.dumps({case: provoke(parent / f"blob {number}", *case.split()) for number, case in cases}))
