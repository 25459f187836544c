"""The cache file is saved for a process that only reads, and that closes its storage abruptly or never."""

from __future__ import annotations

import signal
import subprocess
import sys
import threading
from contextlib import closing

import pytest
import ZODB
from persistent.mapping import PersistentMapping
from raftstorage.client import ClientStorage
from raftstorage.client.cache import RecordCache
from raftstorage.client.cache.disk import CacheFile

READER = """
import os, signal, sys, threading
from raftstorage.client import ClientStorage
from raftstorage.client.cache.disk import CacheFile
from raftstorage.client.storage import persistent_cache

addresses, path, ending = sys.argv[1:]

saving, saves = threading.Condition(), []

def save_and_notify(*arguments, save=CacheFile.save):
    with saving:
        saves.append(save(*arguments))
        saving.notify()
    return saves[-1]

interval = 0.01 if ending == "SIGTERM" else 1000
persistent_cache.SAVE_INTERVAL_SECONDS = persistent_cache.MAX_SAVE_INTERVAL_SECONDS = interval
if ending == "SIGTERM":
    CacheFile.save = save_and_notify
storage = ClientStorage(addresses, cache_path=path)
oids = sorted(map(bytes.fromhex, sys.stdin), reverse=True)
for some in oids[:1], oids[1:]:  # the first save writes the whole file, and the second only the changes
    with saving:
        for oid in some:
            storage.load(oid)
        if ending == "SIGTERM":
            saving.wait()
if ending == "SIGTERM":
    assert saves[:2] == [True, True]
    os.kill(os.getpid(), signal.SIGTERM)
    signal.pause()
"""


@pytest.mark.integration
@pytest.mark.parametrize(("ending", "status"), [("SIGTERM", -signal.SIGTERM), ("exit", 0)])
def test_cache_of_a_reader_is_saved_without_close(mock_cluster, tmp_path, ending, status):
    pages = [PersistentMapping() for _ in range(20)]
    with closing(ZODB.DB(ClientStorage(mock_cluster.addresses))) as db, db.transaction() as connection:
        connection.root()["pages"] = pages
    oids = {bytes(8), *(page._p_oid for page in pages)}
    command = [sys.executable, "-c", READER, mock_cluster.addresses, tmp_path / "cache", ending]
    done = subprocess.run(command, input="\n".join(map(bytes.hex, oids)), text=True, timeout=60)
    assert done.returncode == status
    with closing(CacheFile.open(tmp_path / "cache")) as file:
        assert file.load(cache := RecordCache()).tid == mock_cluster.last
    assert set(cache) == oids


@pytest.mark.parametrize("interrupted", ["cache", "read_ahead"])
def test_close_that_interrupts_a_load_saves_the_cache(mock_cluster, tmp_path, monkeypatch, interrupted):
    monkeypatch.setattr("raftstorage.client.storage.storage.CACHE_LOCK_TIMEOUT_SECONDS", 0.01)
    ZODB.DB(ClientStorage(mock_cluster.addresses)).close()
    storage = ClientStorage(mock_cluster.addresses, cache_path=tmp_path / "cache", name="interrupted")
    storage.load(bytes(8))
    with getattr(storage._loader, interrupted)._lock:  # as in a signal handler
        storage.close()
    for thread in threading.enumerate():
        if thread.name == "interrupted-closing":
            thread.join()
    assert storage.cluster.is_closed
    with closing(CacheFile.open(tmp_path / "cache")) as file:
        file.load(cache := RecordCache())
    assert set(cache) == {bytes(8)}
