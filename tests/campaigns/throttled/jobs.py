"""The bulk jobs. Each function prepares a job of about `megabytes` without a limit, and returns the job."""

from __future__ import annotations

import os
import random
import struct
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial

import transaction
import ZODB
from BTrees.Length import Length
from persistent.mapping import PersistentMapping
from raftstorage.client import ClientStorage
from raftstorage.node.replica.log_compaction import CHECK_INTERVAL_SECONDS
from ZODB.blob import Blob
from ZODB.Connection import TransactionMetaData
from ZODB.tests.StorageTestBase import zodb_pickle

from tests.support.polling import wait_for

PIECE_BYTES = 4 << 20
NOISE = os.urandom(2 * PIECE_BYTES)
#: The campaign's deadline ends a longer wait.
FOREVER_SECONDS = 86_400
_RECORD_HEAD = b"\x80\x03cpersistent.mapping\nPersistentMapping\nq\x00.\x80\x03}q\x01X\x04\0\0\0dataq\x02B"


def _take_noise(size):
    start = random.randrange(PIECE_BYTES)
    return NOISE[start : start + size]


def _create_blob(size):
    blob = Blob()
    with blob.open("w") as file:
        file.write(os.urandom(16))
        for at in range(16, size, PIECE_BYTES):
            file.write(_take_noise(min(PIECE_BYTES, size - at)))
    return blob


def _create_record(size):
    """Return a valid record, which LZ4 shrinks to about half, as it does Plone's."""
    return _RECORD_HEAD + struct.pack("<I", size) + _take_noise(size * 2 // 5).ljust(size, b"a") + b"s."


def _fill_site(db, megabytes):
    """Fill an empty site. Each image has an original of 1 MB, four scales, and 60 kB of records."""
    with db.transaction() as connection:
        if connection.root().setdefault("site", PersistentMapping()):
            return
    for number in range(int(megabytes / 1.36)):
        with db.transaction() as connection:
            connection.root()["site"][number] = image = PersistentMapping()
            image.update({size: _create_blob(size) for size in (1_000_000, 200_000, 60_000, 30_000, 10_000)})
            image.update({f"record {each}": PersistentMapping(data=_create_record(3000)) for each in range(20)})


def _fill_cluster(db, megabytes):
    _fill_site(db, megabytes)
    time.sleep(CHECK_INTERVAL_SECONDS + 2)  # a node whose log is short enough reports no compaction


def prepare_video(cluster, db, megabytes):
    manager = transaction.TransactionManager()
    db.open(manager).root()["site"]["video"] = _create_blob(megabytes * 10**6)
    return manager.commit


def prepare_images(cluster, db, megabytes):
    def upload():
        for number in range(megabytes // 2):
            with db.transaction() as connection:
                connection.root()["site"][f"image {number}"] = _create_blob(2 * 10**6)

    return upload


def _commit_records(cluster, megabytes, changes=()):
    """Commit new records of 8 kB, and the `changes`, each with an oid, its base serial and its data."""
    with closing(ClientStorage(cluster.addresses)) as storage:
        storage.tpc_begin(meta := TransactionMetaData())
        for oid, serial, data in changes:
            storage.store(oid, serial, data, "", meta)
        for _ in range(megabytes * 125):
            storage.store(storage.new_oid(), bytes(8), _create_record(8000), "", meta)
        storage.tpc_vote(meta)
        storage.tpc_finish(meta)


def prepare_catalog(cluster, db, megabytes):
    return partial(_commit_records, cluster, megabytes)


def prepare_rebuild(cluster, db, megabytes):
    """Like `catalog`, but the transaction shares a counter with an editor who saves every second."""
    with db.transaction() as connection:
        connection.root()["length"] = length = Length()
    change = length._p_oid, length._p_serial, zodb_pickle(Length(1_000_000))

    def save(editor_db):
        began = time.monotonic()
        with editor_db.transaction() as connection:
            connection.root()["length"].change(1)
        return time.monotonic() - began

    def edit(editor_db, done):
        seconds = []
        while not done.wait(1):
            seconds.append(save(editor_db))
        return seconds

    def rebuild():
        done = threading.Event()
        with closing(ZODB.DB(ClientStorage(cluster.addresses))) as editor_db, ThreadPoolExecutor(1) as pool:
            save(editor_db)
            editor = pool.submit(edit, editor_db, done)
            try:
                _commit_records(cluster, megabytes, [change])
            finally:
                done.set()
            seconds = editor.result()
            with editor_db.transaction() as connection:
                assert connection.root()["length"]() == 1_000_001 + len(seconds), "a change was lost"
        print(f"the editor saved {len(seconds)} times, and waited for at most {max(seconds, default=0):.1f} s")

    return rebuild


def prepare_pack(cluster, db, megabytes):
    """Delete 60% of the images, so that the pack copies the others out of the log's files."""
    _fill_cluster(db, megabytes)
    with db.transaction() as connection:
        site = connection.root()["site"]
        for number in [each for each in site if isinstance(each, int) and each % 5 >= 2]:
            del site[number]

    def count_reclamations():
        return [log.count("reclaimed the disk") for log in cluster.read_logs()]

    def pack():
        before = count_reclamations()
        cluster.run_command("pack")
        wait_for(lambda: all(map(int.__gt__, count_reclamations(), before)), "reclaimed space", FOREVER_SECONDS)

    return pack


def prepare_erasure(cluster, db, megabytes):
    """Every file of the log has live images, so the erasure copies them all."""
    _fill_cluster(db, megabytes)
    return lambda: cluster.run_command("erase")


JOBS = {
    "video": prepare_video,
    "images": prepare_images,
    "catalog": prepare_catalog,
    "rebuild": prepare_rebuild,
    "pack": prepare_pack,
    "erase": prepare_erasure,
}
