"""The cost of encryption for a full backup and a restore, with small objects, small blobs and large blobs.

    python -m tests.bench.encrypted_backups [--objects 300000] [--megabytes 512] [--rounds 5] [--directory .]

The database has three nodes, and the backup is a directory on the same disk. Plain and encrypted runs alternate.
Each figure is the median for the whole command, including its start.
"""

import os
import shutil
import subprocess
import tempfile
import time
from collections import defaultdict
from contextlib import closing
from functools import partial
from pathlib import Path
from statistics import median

from raftstorage.client import Blob, ClientStorage
from raftstorage.client import open as open_database
from raftstorage.client.backup.keys import create_key_file
from raftstorage.ops.local import LocalCluster
from ZODB.FileStorage import FileStorage

from tests.bench.backups import RAFTSTORAGE, fill
from tests.bench.harness import run


def add_objects(count, addresses, directory):
    fill(directory / "Data.fs", count)
    with closing(FileStorage(f"{directory}/Data.fs")) as source, closing(ClientStorage(addresses)) as target:
        target.copyTransactionsFrom(source)


def add_blobs(count, size, addresses, directory):
    with open_database(addresses, blob_dir=directory / "cache") as db:
        for begin in range(0, count, 8):
            with db.transaction() as connection:
                connection.root()[begin] = [Blob(os.urandom(size)) for _ in range(min(8, count - begin))]


def read_clocks():
    times = os.times()
    return {"wall": time.monotonic(), "CPU": times.children_user + times.children_system}


def compare(workload, addresses, directory, rounds):
    key, backup, restored = (directory / name for name in ("key", "backup", "restored"))
    create_key_file(key)
    seconds = defaultdict(lambda: ([], []))
    for number in range(rounds):
        for is_encrypted in (number % 2, 1 - number % 2):
            for command in (["backup", backup, "--from", addresses], ["restore", backup, "--dir", restored]):
                before = read_clocks()
                options = ["--key-file", key] * is_encrypted
                subprocess.run([*RAFTSTORAGE, *command, *options], check=True, capture_output=True)
                for clock, now in read_clocks().items():
                    seconds[command[0], clock][is_encrypted].append(now - before[clock])
            shutil.rmtree(backup)
            shutil.rmtree(restored)
    for (command, clock), samples in seconds.items():
        plain, encrypted = map(median, samples)
        change = encrypted / plain - 1
        print(f"{workload}, {command}, {clock}: {plain:.2f} s, encrypted {encrypted:.2f} s ({change:+.0%})")


def main(objects: int = 300_000, megabytes: int = 512, rounds: int = 5, directory: Path = Path()) -> None:
    for workload, add_data in {
        f"{objects} objects": partial(add_objects, objects),
        f"{4 * megabytes} blobs of 32 KiB": partial(add_blobs, 4 * megabytes, 32 << 10),
        f"{megabytes // 8} blobs of 8 MiB": partial(add_blobs, megabytes // 8, 8 << 20),
    }.items():
        with tempfile.TemporaryDirectory(dir=directory) as temp_dir, LocalCluster(3, f"{temp_dir}/c") as cluster:
            cluster.leader(60)
            add_data(cluster.addresses, Path(temp_dir))
            compare(workload, cluster.addresses, Path(temp_dir), rounds)


if __name__ == "__main__":
    run(main)
