"""The first backup throttles itself while other clients commit or load. The tests use a mock clock."""

from __future__ import annotations

import itertools
import statistics
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from raftstorage.client import ClientStorage
from raftstorage.client import open as open_database
from raftstorage.client.backup.archive import Archive
from raftstorage.client.backup.locations import open_store
from raftstorage.client.storage.history import transaction_reader
from raftstorage.ops.backups import writer
from raftstorage.ops.backups.writer import MAX_PAUSE_FACTOR, back_up
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.tids import Z64, next_tid

from tests.support.in_process import start_nodes
from tests.unit.ops.backups.helpers import commit, one_by_one

pytestmark = pytest.mark.integration

#: The time that reading one page takes.
SECONDS = 0.002


@pytest.mark.parametrize(
    ("commits", "reported", "pause"),
    [
        (0, 0, 0),
        (1, 2, 0.004),
        (3, 6, MAX_PAUSE_FACTOR * SECONDS),
        # A tenant and the client of an older node get no report.
        (0, None, 0),
        (1, None, MAX_PAUSE_FACTOR * SECONDS),
    ],
)
def test_backup_pauses_after_each_page_while_others_commit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, commits: int, reported: int | None, pause: float
) -> None:
    now, pages, pauses = 0.0, 0, list[float]()

    def read(*args: Any, **options: Any) -> Iterator[pb.Transactions]:
        nonlocal now, pages
        for page in one_by_one(*args, **options):
            now += SECONDS
            pages += 1
            for _ in range(commits):
                commit(db)
            page.MergeFrom(pb.Transactions(more=True, other_requests=reported))
            yield page

    monkeypatch.setattr(writer.TransactionReader, "pages", read)
    clock = SimpleNamespace(time=time.time, monotonic=lambda: now, sleep=pauses.append)
    monkeypatch.setattr(writer, "time", clock)
    with open_database(f"embedded:{tmp_path}/data", blob_dir=tmp_path / "blobs") as db:
        for _ in range(6):
            commit(db)
        back_up(Archive(open_store(f"{tmp_path}/backup")), db.storage.cluster)
    assert pages > 6
    assert [rest for rest in pauses if rest] == pytest.approx([pause] * pages if commits else [])


@pytest.mark.parametrize("loads", [0, 10])
def test_backup_pauses_while_others_load(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, loads: int) -> None:
    pauses = list[float]()

    def pause(seconds: float) -> None:
        pauses.append(seconds)
        for _ in range(loads):
            other.loadBefore(Z64, next_tid(other.lastTransaction()))

    clock = SimpleNamespace(monotonic=itertools.count(0, SECONDS).__next__, sleep=pause, time=time.time)
    monkeypatch.setattr(writer, "time", clock)
    monkeypatch.setattr(transaction_reader, "PAGE_BYTES", 1)
    with start_nodes(tmp_path) as nodes, open_database(nodes.addresses) as db:
        for _ in range(6):
            commit(db)
        with closing(ClientStorage(nodes.addresses, cache_size=0)) as other:
            back_up(Archive(open_store(f"{tmp_path}/backup")), db.storage.cluster)
    assert len(pauses) > 6
    assert (statistics.median(pauses) > (MAX_PAUSE_FACTOR - 1) * SECONDS) == bool(loads)
