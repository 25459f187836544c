"""Measures how long a fault pauses commits, new clients and the continuous backup."""

from __future__ import annotations

import itertools
import os
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

from persistent.timestamp import TimeStamp
from raftstorage.client.cluster.catalog import Catalog
from raftstorage.proto.databases import DEFAULT_DATABASE
from raftstorage.proto.transport.tls import client_access

from tests.campaigns.kubernetes.machine import eventually
from tests.campaigns.kubernetes.release import Release, report

#: The limits that the manual promises.
MAX_COMMIT_SECONDS, MAX_BACKUP_SECONDS = 10.0, 90.0
INTERVAL_SECONDS = 1.0


@contextmanager
def measure_pauses(release: Release) -> Iterator[None]:
    """Use the default database during the `with` block, and until the backup has the commits made in it."""
    opens: list[float] = []  # the duration of each
    advances: dict[bytes, float] = {}  # when each position of the backup was first seen
    catalog = Catalog(release.service(), client_access(release.fetch_tls()))

    def open_database() -> None:
        began = time.monotonic()
        release.open().close()
        opens.append(time.monotonic() - began)

    def read_backup_position() -> None:
        (database,) = (each for each in catalog.list().databases if each.name == DEFAULT_DATABASE)
        for backup in database.subscribers:
            advances.setdefault(backup.tid, time.monotonic())

    def wait_for_backup() -> None:
        now = time.time()
        eventually(lambda: advances and TimeStamp(max(advances)).timeTime() > now, "the backup to advance")

    with release.writer() as writer, _repeat(open_database), _repeat(read_backup_position):
        wait_for_backup()
        began = time.monotonic()
        yield
        wait_for_backup()
    backup = max(later - earlier for earlier, later in itertools.pairwise(advances.values()) if later > began)
    report(
        f"pauses: commits {writer.gap:.2f} s, the slowest of {len(opens)} new clients {max(opens):.2f} s, "
        f"the backup {backup:.0f} s, at a load average of {os.getloadavg()[0]:.1f}"
    )
    assert not writer.errors
    assert writer.gap <= MAX_COMMIT_SECONDS
    assert backup <= MAX_BACKUP_SECONDS


@contextmanager
def _repeat(function: Callable[[], None]) -> Iterator[None]:
    """Keep calling `function` in a thread during the `with` block. No call may fail."""
    stop = threading.Event()

    def run() -> None:
        while not stop.wait(INTERVAL_SECONDS):
            function()

    with ThreadPoolExecutor(1) as thread:
        calls = thread.submit(run)
        try:
            yield
        finally:
            stop.set()
            calls.result()
