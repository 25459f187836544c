"""Runs one event of `cold_disk.py`. It imports nothing from `tests`, so that an earlier release can run it."""

from __future__ import annotations

import json
import random
import select
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from functools import partial
from typing import Any, NamedTuple

import ZEO
from raftstorage.client import ClientStorage
from raftstorage.client.cluster import Call
from raftstorage.client.storage.history.transaction_reader import TransactionReader
from raftstorage.ops.bench.postgresql import open_relstorage
from raftstorage.proto.storage_pb2 import LoadBefore
from ZODB.Connection import TransactionMetaData
from ZODB.FileStorage import FileStorage
from ZODB.serialize import referencesf
from ZODB.utils import load_current, p64, u64

#: The oids of the site. Object 1 belongs to the small writer.
FOLDERS, INDEXES, FIRST_DOCUMENT = range(2, 102), range(102, 142), 142
OBJECTS_PER_DOCUMENT, BLOB_OFFSET = 20, 11
#: A thousand records of this size fit into one log entry.
SMALL_RECORD_BYTES = 250

#: The timed part of an event.
Work = Callable[[], object]


class Target(NamedTuple):
    """A running system. `source` is the site's Data.fs, and `scratch` is a temporary directory."""

    system: str
    address: str
    tls: str | None
    source: str
    scratch: str
    objects: int

    def connect(self, *, warm_start: bool = False, **options: Any) -> Any:
        """Open a client. Only RaftStorage takes `options`."""
        blobs = tempfile.mkdtemp(dir=self.scratch)
        if self.system == "zeo":
            host, port = self.address.split(":")
            return ZEO.client((host, int(port)), blob_dir=blobs)
        if self.system == "relstorage":
            return open_relstorage(self.address, blobs)
        return ClientStorage(
            self.address, tls=self.tls, consistency="latest", blob_dir=blobs, warm_start=warm_start, **options
        )

    def run_command(self, *words: object, address_option: str = "--cluster") -> None:
        options = [address_option, self.address, *(["--tls", self.tls] if self.tls else [])]
        command = [sys.executable, "-m", "raftstorage.ops", *map(str, words), *options]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        if done.returncode:
            raise RuntimeError(done.stdout + done.stderr)

    def sample_oids(self, count: int, seed: int = 0) -> list[bytes]:
        numbers = random.Random(seed).sample(range(self.objects), min(self.objects, count + count // 4))
        return [p64(FIRST_DOCUMENT + n) for n in numbers if n % OBJECTS_PER_DOCUMENT != BLOB_OFFSET][:count]

    def list_warm_oids(self) -> list[bytes]:
        return self.sample_oids(2000, seed=99)


def load_all(storage: Any, oids: Iterable[bytes]) -> None:
    for oid in oids:
        load_current(storage, oid)


def commit_records(storage: Any, records: Iterable[tuple[bytes, bytes, bytes]]) -> bytes:
    storage.tpc_begin(transaction := TransactionMetaData())
    for oid, data, serial in records:
        storage.store(oid, serial, data, "", transaction)
    storage.tpc_vote(transaction)
    return storage.tpc_finish(transaction)


def plan_commits(
    target: Target, storage: Any, objects: int, commits: int = 1, *, is_small: bool = False, loads: bool = False
) -> Work:
    """Without `loads`, the client has the objects in its cache, and no node has."""
    count = objects * commits
    with closing(FileStorage(target.source, read_only=True)) as source:
        records = [(oid, *load_current(source, oid)) for oid in target.sample_oids(count * (8 if is_small else 1))]
    records = [each for each in records if not is_small or len(each[1]) <= SMALL_RECORD_BYTES][:count]

    def work() -> None:
        if loads:
            load_all(storage, (oid for oid, _, _ in records))
        for number in range(commits):
            commit_records(storage, records[number::commits])

    return work


def start_workers(target: Target, count: int) -> None:
    """Each new worker loads the objects of the warm list, walks an index, and prefetches 500 objects."""

    def run_worker(number: int, storage: Any) -> None:
        load_all(storage, target.list_warm_oids())
        tree, wanted = [p64(INDEXES[1 + number])], target.sample_oids(500, 100 + number)
        while tree:
            tree += referencesf(load_current(storage, tree.pop(0))[0])
        if target.system == "relstorage":
            storage.prefetch(wanted)
        else:
            storage.prefetch(wanted, p64(u64(storage.lastTransaction()) + 1))
        load_all(storage, wanted)

    with ExitStack() as stack, ThreadPoolExecutor(count) as pool:
        storages = [stack.enter_context(closing(target.connect(warm_start=True))) for _ in range(count)]
        list(pool.map(run_worker, range(count), storages))


def pack(storage: Any, days: int = 1) -> None:
    storage.pack(time.time() - days * 86400, referencesf)


def pack_beside_thread(storage: Any) -> None:
    packer = threading.Thread(target=pack, args=[storage])
    packer.start()
    while packer.is_alive():
        sum(range(1000))


def export(target: Target) -> None:
    file, blobs = f"{target.scratch}/Data.fs", f"{target.scratch}/exported-blobs"
    target.run_command("export", file, "--blob-dir", blobs, address_option="--cluster")


def read_as_secondary_site(storage: Any) -> None:
    """Read what a secondary site's first copy reads, without storing it."""
    last = storage.lastTransaction()
    reader = TransactionReader(storage.cluster, last, on_pack="continue", with_small_blobs=True)
    for event in reader.events(bytes(8), 0, last):
        if hasattr(event, "transaction_id"):
            list(event)


def load_without_pause(storage: Any) -> None:
    """Request one cached object until the next line of input, and print the number of loads."""
    count = 0
    while not select.select([0], [], [], 0)[0]:
        storage.cluster.read(Call("load_before", LoadBefore(oid=p64(1), before=b"\x7f" * 8)))
        count += 1
    print(count, flush=True)


EVENTS: dict[str, Callable[[Target, Any], Work]] = {
    "idle": lambda target, storage: partial(time.sleep, 4),
    "loads": lambda target, storage: partial(load_all, storage, target.sample_oids(1000)),
    "commit1": partial(plan_commits, objects=1, commits=500),
    "commit200": partial(plan_commits, objects=200, commits=60),
    "small1000": partial(plan_commits, objects=1000, is_small=True),
    "loaded1000": partial(plan_commits, objects=1000, is_small=True, loads=True),
    "commit1000": partial(plan_commits, objects=1000),
    "commit20000": partial(plan_commits, objects=20_000),
    "workers8": lambda target, storage: partial(start_workers, target, 8),
    "workers24": lambda target, storage: partial(start_workers, target, 24),
    "backup": lambda target, storage: partial(target.run_command, "backup", f"{target.scratch}/backup"),
    "export": lambda target, storage: partial(export, target),
    "follow": lambda target, storage: partial(read_as_secondary_site, storage),
    "busy-client": lambda target, storage: partial(load_without_pause, storage),
    "verify": lambda target, storage: partial(target.run_command, "verify"),
    "erase": lambda target, storage: partial(target.run_command, "erase"),
    "pack": lambda target, storage: partial(pack, storage),
    "pack-beside-thread": lambda target, storage: partial(pack_beside_thread, storage),
}


def main(event: str, fields: str) -> None:
    """Prepare the event, run it after a line of input, and print its seconds."""
    target = Target(*json.loads(fields))
    with closing(target.connect()) as storage:
        work = EVENTS[event](target, storage)
        print("ready", flush=True)
        input()
        begun = time.monotonic()
        work()
        print(time.monotonic() - begun, flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
