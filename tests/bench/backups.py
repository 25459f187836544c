"""Backup and restore speed compared with file copies.

    python -m tests.bench.backups [--objects 300000] [--megabytes 512] [--directory .]

Small objects (full backup, restore, incremental backup) are compared with `zodbconvert` between two FileStorages.
Blobs are compared with `cp` and a sync. The database has three nodes, and the backup is a directory on the same
disk.
"""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
import time
from contextlib import closing
from pathlib import Path

import transaction
import ZODB
from BTrees.IOBTree import IOBTree
from persistent.mapping import PersistentMapping
from raftstorage.client import Blob, ClientStorage
from raftstorage.client import open as open_database
from raftstorage.ops.local import LocalCluster
from ZODB.FileStorage import FileStorage

from tests.bench.harness import run

OBJECTS_PER_TRANSACTION = 100
RAFTSTORAGE = [sys.executable, "-m", "raftstorage.ops.cli"]


def timed(name: str, *argv: str | Path, base: float = 0.0) -> float:
    """Run a command, and print its duration and memory usage."""
    begun = time.monotonic()
    process = subprocess.Popen(argv, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    _, status, used = os.wait4(process.pid, 0)
    taken = time.monotonic() - begun
    if status:
        raise RuntimeError(f"{name} failed")
    compared = f", {taken / base:.2f} of that" if base else ""
    print(f"{name}: {taken:.1f} s{compared}, {used.ru_maxrss / 976.6:.0f} MB of memory", flush=True)
    return taken


def fill(path: Path, objects: int) -> None:
    db = ZODB.DB(FileStorage(str(path)))
    connection = db.open()
    connection.root()["things"] = things = IOBTree()
    for begin in range(0, objects, OBJECTS_PER_TRANSACTION):
        things[begin] = page = PersistentMapping()
        for number in range(begin, begin + OBJECTS_PER_TRANSACTION - 1):
            page[number] = PersistentMapping(title=f"thing {number}", body=os.urandom(60).hex())
        transaction.commit()
        if not begin % 10_000:
            connection.cacheMinimize()
    connection.close()
    db.close()


def convert(source: Path, target: Path) -> float:
    """Copy a storage with RelStorage's zodbconvert."""
    storages = (
        f"<filestorage {name}>\n path {path}\n</filestorage>\n"
        for name, path in (("source", source), ("destination", target))
    )
    configuration = target.with_suffix(".conf")
    configuration.write_text("".join(storages))
    return timed("zodbconvert", Path(sys.executable).with_name("zodbconvert"), configuration)


def main(objects: int = 300_000, megabytes: int = 512, directory: Path = Path()) -> None:
    with tempfile.TemporaryDirectory(dir=directory) as temp_dir, LocalCluster(3, f"{temp_dir}/c") as cluster:
        location, addresses = Path(temp_dir), cluster.addresses
        cluster.leader(60)
        fill(location / "Data.fs", objects)
        source, target = FileStorage(str(location / "Data.fs"), read_only=True), ClientStorage(addresses)
        with closing(source), closing(target):
            target.copyTransactionsFrom(source)
        back_up = [*RAFTSTORAGE, "backup", location / "backup", "--from", addresses]
        copied = convert(location / "Data.fs", location / "Copy.fs")
        timed("backup", *back_up, base=copied)
        timed("restore", *RAFTSTORAGE, "restore", location / "backup", "--dir", location / "restored", base=copied)
        timed("backup of nothing new", *back_up)
        with open_database(addresses, blob_dir=location / "cache") as db:
            with db.transaction() as connection:
                connection.root["new"] = {number: PersistentMapping() for number in range(OBJECTS_PER_TRANSACTION)}
            timed(f"backup of {OBJECTS_PER_TRANSACTION} new objects", *back_up)
            blob = location / "blob"
            with blob.open("wb") as file:
                for _ in range(megabytes):
                    file.write(os.urandom(1 << 20))
            os.sync()
            copied = timed("cp and sync", "sh", "-c", 'cp "$0" "$1" && sync "$1"', blob, location / "copy")
            with db.transaction() as connection:
                connection.root["blob"] = Blob()
                connection.root["blob"].consumeFile(str(blob))
        timed("backup of a blob", *back_up, base=copied)


if __name__ == "__main__":
    run(main)
