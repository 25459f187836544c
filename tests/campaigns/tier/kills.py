"""Kills the offloader and the leader while blobs are written, undone, packed and swept."""

from __future__ import annotations

import itertools
import random
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

from raftstorage.client import CommitOutcomeUnknown
from raftstorage.proto.stores.locations import open_blob_store
from transaction.interfaces import TransientError
from ZODB.blob import Blob
from ZODB.POSException import UndoError

from tests.campaigns.tier.setting import Setting, content, setting

SLOTS = 40
OFFLOADER = ("--after", "0", "--grace", "0", "--sweep-every", "2s")


def kills(count: int = 100, seed: int = 0, directory: Path = Path("/var/tmp")) -> None:  # noqa: S108
    """Kill the offloader or the leader `count` times, with packs running and no grace period."""
    rng, stop = random.Random(seed), threading.Event()
    with setting(directory) as s, ThreadPoolExecutor(2) as pool:
        cluster = s.start_cluster()
        with s.open() as db, db.transaction() as connection:
            connection.root().update({slot: Blob(_encode(slot)) for slot in range(SLOTS)})
        workers = [pool.submit(_write, s, random.Random(seed), stop), pool.submit(_pack, s, stop)]
        try:
            offloader = s.start_offloader(*OFFLOADER)
            for _ in range(count):
                _wait_for_epoch(s)
                time.sleep(rng.uniform(0.0, 2.5))
                if offloader.poll() is not None:
                    raise SystemExit(
                        f"the offloader exited: {(s.directory / 'offloader.log').read_text()[-2000:]}"
                    )
                victims = rng.choice((["offloader"], ["leader"], ["offloader", "leader"]))
                if "offloader" in victims:
                    offloader.kill()
                    offloader = s.start_offloader(*OFFLOADER)
                if "leader" in victims:
                    cluster.kill(leader := cluster.leader(60))
                    cluster.start(leader)
        finally:
            stop.set()
        commits, packs = (each.result() for each in workers)
        offloader.kill()
        s.run("pack", cluster.addresses, "--days", "10s")
        while s.blobs("offload", *OFFLOADER)["blobs"]:  # the first sweep is that of the pass that copies nothing
            pass
        s.blobs("offload", *OFFLOADER)
        rows = s.blobs("verify", "--read")["blobs"]
        objects = sum(1 for _ in open_blob_store(s.location).files("blobs/"))
        s.check(
            rows > 0,
            f"all {rows} offloaded blobs are intact after {count} kills, {commits} commits, {packs} packs",
        )
        s.check(objects == rows, f"{objects - rows} orphans are left after two sweeps")
        with s.open() as db:
            revisions = [
                (record.oid, each.tid) for each in db.storage.iterator() for record in each if any(record.oid)
            ]
            found = [Path(db.storage.loadBlob(*revision)).read_bytes() for revision in revisions]
        is_intact = len(found) >= SLOTS and all(data == _encode(int.from_bytes(data[:8])) for data in found)
        s.check(is_intact, f"all {len(found)} visible blobs are readable")
        s.run("verify", cluster.addresses)


def _encode(number: int) -> bytes:
    """Return a blob that starts with its number, from which the rest follows."""
    return number.to_bytes(8) + content(number, 70_000 + number * 7919 % 700_000)


def _wait_for_epoch(s: Setting) -> None:
    """Wait until an offloader begins an epoch, so that kills do not always hit a process that is starting."""

    def epoch() -> int:
        return s.cluster.status(s.cluster.leader(60), 30).offloading.epoch

    before, deadline = epoch(), time.monotonic() + 120
    while epoch() == before:
        if time.monotonic() > deadline:
            raise SystemExit(f"the offloader is stuck: {(s.directory / 'offloader.log').read_text()[-2000:]}")
        time.sleep(0.1)


def _write(s: Setting, rng: random.Random, stop: threading.Event) -> int:
    commits, numbers = 0, itertools.count(SLOTS)
    with s.open(blob_cache_size=20 << 20) as db:
        while not stop.wait(0.05):
            with suppress(TransientError, CommitOutcomeUnknown, UndoError), db.transaction() as connection:
                if commits and rng.random() < 0.2 and (latest := db.undoLog(0, 1)):
                    db.undo(latest[0]["id"], connection.transaction_manager.get())
                else:
                    with connection.root()[rng.randrange(SLOTS)].open("w") as file:
                        file.write(_encode(next(numbers)))
                commits += 1
    return commits


def _pack(s: Setting, stop: threading.Event) -> int:
    packs = 0
    with s.open() as db:
        while not stop.wait(1.0):
            with suppress(TransientError):
                db.pack(time.time() - 3)
                packs += 1
    return packs
