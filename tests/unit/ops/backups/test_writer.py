"""Concurrent writers to one location, killed writers, and copies made during a backup run."""

from __future__ import annotations

import gc
import os
import shutil
import tempfile
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
from raftstorage.client import Database
from raftstorage.client import open as open_database
from raftstorage.client.backup.archive import Archive
from raftstorage.client.backup.locations import open_store
from raftstorage.client.backup.storage import BackupStorage
from raftstorage.client.backup.stores import BackupError
from raftstorage.client.cluster.calls.admin import list_subscriptions
from raftstorage.ops.backups import writer
from raftstorage.ops.backups.cleanup import clean_up
from raftstorage.ops.backups.compaction import compact
from raftstorage.ops.backups.job import open_backup_job
from raftstorage.ops.backups.verify import verify
from raftstorage.ops.backups.writer import back_up

from tests.unit.ops.backups.comparison import digest
from tests.unit.ops.backups.helpers import commit

pytestmark = pytest.mark.integration


@pytest.fixture
def databases(tmp_path: Path) -> Iterator[list[Database]]:
    with ExitStack() as stack:
        yield [
            stack.enter_context(open_database(f"embedded:{tmp_path}/{name}", blob_dir=tmp_path / f"blobs-{name}"))
            for name in "ab"
        ]


def run(location: str, db: Database, store: Any = None) -> None:
    """Run a backup with its own archive, as a separate process would."""
    archive = Archive(store or open_store(location))
    back_up(archive, db.storage.cluster)
    compact(archive)


def check(location: str, db: Database) -> None:
    assert verify(Archive(open_store(location))) == []
    last = db.storage.lastTransaction()
    assert digest(BackupStorage(location), last) == digest(db.storage, last)


@pytest.mark.parametrize("kind", ["directory", "bucket"])
def test_two_writers_never_mix(
    kind: str, databases: list[Database], tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    location = f"{tmp_path}/backup" if kind == "directory" else request.getfixturevalue("bucket")
    for number in range(3):
        barrier = threading.Barrier(4)

        def write(
            db: Database, location: str = f"{location}/{number}", barrier: threading.Barrier = barrier
        ) -> bool:
            archive = Archive(open_store(location))
            barrier.wait()
            try:
                for _ in range(3):
                    back_up(archive, db.storage.cluster)
                    compact(archive)
                    commit(db)
                return True
            except BackupError as error:
                assert "use an empty location" in str(error).lower()
                return False

        with ThreadPoolExecutor(4) as pool:
            done = list(pool.map(write, databases * 2))
        assert done in ([True, False, True, False], [False, True, False, True])
        winner = databases[done.index(True)]
        run(f"{location}/{number}", winner)
        check(f"{location}/{number}", winner)


class Killed(BaseException):
    """Simulates the death of the process."""


class KilledStore:
    """A store that simulates a kill after `left` more writes."""

    def __init__(self, location: str, left: int) -> None:
        self._store = open_store(location)
        self._left = left

    def __getattr__(self, name: str) -> Any:
        if name in ("open_writer", "create", "move_in", "flush", "remove"):
            self._left -= 1
            if self._left < 0:
                raise Killed
        return getattr(self._store, name)


class KilledAtBlobStore(KilledStore):
    """A store that simulates a kill at blob number `left`."""

    def __getattr__(self, name: str) -> Any:
        return super().__getattr__(name) if name == "move_in" else getattr(self._store, name)


def test_a_killed_writer_leaves_a_backup(databases: list[Database], tmp_path: Path) -> None:
    db, left, over = databases[0], 0, False
    while not over:
        location = f"{tmp_path}/backup-{left}"
        for begun in (False, True):
            commit(db)
            try:
                run(location, db, KilledStore(location, left))
                over = begun
            except Killed:
                archive = Archive(open_store(location))
                assert verify(archive) == []
                if archive.exists:
                    last = archive.manifest.last
                    assert digest(BackupStorage(location), last) == digest(db.storage, last)
            run(location, db)
            check(location, db)
        left += 1
    assert left > 5


def test_copy_made_during_a_run_is_consistent(databases: list[Database], tmp_path: Path) -> None:
    """The copy lists the top level first, and then the subdirectories in any order."""
    location, db = tmp_path / "backup", databases[0]
    for number, order in enumerate((("blobs", "segments"), ("segments", "blobs"))):
        commit(db)
        run(str(location), db)
        copy = tmp_path / f"copy-{number}"
        copy.mkdir()
        last = db.storage.lastTransaction()
        manifests = [path for path in location.iterdir() if path.is_file()]
        for directory in order:
            commit(db)
            run(str(location), db)
            shutil.copytree(location / directory, copy / directory)
        for path in manifests:
            shutil.copy(path, copy)
        assert verify(Archive(open_store(str(copy)))) == []
        assert digest(BackupStorage(str(copy)), last) == digest(db.storage, last)


def test_reader_continues_when_its_files_are_replaced(databases: list[Database], tmp_path: Path) -> None:
    location, db = f"{tmp_path}/backup", databases[0]
    commit(db)
    run(location, db)
    reader, last = BackupStorage(location), db.storage.lastTransaction()
    old = Archive(open_store(location)).manifest.parts
    for _ in range(3):
        commit(db)
        run(location, db)
    assert not {part.name for part in old} & {part.name for part in Archive(open_store(location)).manifest.parts}
    for part in old:
        Path(location, part.name).unlink()
    assert digest(reader, last) == digest(db.storage, last)


@pytest.mark.parametrize(("limit", "minimum"), [("MAX_SEGMENT_BLOB_BYTES", 1), ("MAX_SEGMENT_SECONDS", 0.0)])
def test_killed_run_keeps_the_blobs_it_has_copied(
    databases: list[Database], tmp_path: Path, monkeypatch: pytest.MonkeyPatch, limit: str, minimum: float
) -> None:
    """A page can have thousands of blobs, and the next run must not copy all of them again."""
    monkeypatch.setattr(writer, limit, minimum)
    monkeypatch.setattr(writer, "PIECE_BLOB_BYTES", 1)
    db, location = databases[0], f"{tmp_path}/backup"
    for _ in range(3):
        commit(db)
    with pytest.raises(Killed):
        run(location, db, KilledAtBlobStore(location, 1))
    (known,) = Archive(open_store(location)).manifest.parts
    assert known.blobs == 1
    archive = Archive(open_store(location))
    assert back_up(archive, db.storage.cluster).blobs == 2
    assert [part.blobs for part in archive.manifest.parts] == [1, 1, 1]
    check(location, db)


def test_first_run_after_a_pack_may_have_no_restorable_point_yet(
    databases: list[Database], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(writer, "MAX_SEGMENT_SECONDS", 0.0)
    monkeypatch.setattr(writer, "PIECE_BLOB_BYTES", 1)
    db, location = databases[0], f"{tmp_path}/backup"
    for _ in range(3):
        commit(db)
    db.pack()
    commit(db)
    with pytest.raises(Killed):
        run(location, db, KilledAtBlobStore(location, 2))
    archive = Archive(open_store(location))
    assert archive.exists and archive.is_initial_run_pending
    run(location, db)
    assert not Archive(open_store(location)).is_initial_run_pending
    check(location, db)


def test_concurrent_first_runs_are_one_subscriber(databases: list[Database], tmp_path: Path) -> None:
    """With one subscriber per run, packs would wait a week for a subscriber that no longer exists."""
    db, source = databases[0], f"embedded:{tmp_path}/a"
    commit(db)
    archives = [Archive(open_store(f"{tmp_path}/backup")) for _ in range(2)]
    for archive in archives:
        with open_backup_job(archive, source, 30.0) as begun:
            begun.run()
    (copy,) = list_subscriptions(db.storage.cluster)
    assert copy.name.endswith(archives[0].manifest.backup[:8])
    check(f"{tmp_path}/backup", db)


def test_a_truncated_blob_file_is_downloaded_again(databases: list[Database], tmp_path: Path) -> None:
    commit(databases[0])
    run(f"{tmp_path}/backup", databases[0])
    storage = BackupStorage(f"{tmp_path}/backup", blob_dir=str(tmp_path / "downloads"))
    (record,) = (each for each in list(storage.iterator())[-1] if each.blob)
    path = Path(storage.loadBlob(record.oid, record.tid))
    path.chmod(0o600)
    path.write_bytes(b"0")
    assert Path(storage.loadBlob(record.oid, record.tid)).read_bytes() == b"0" * 100


def test_unclosed_reader_leaves_no_files(
    databases: list[Database], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    location, scratch, kept = f"{tmp_path}/backup", tmp_path / "room", tmp_path / "some" / "blobs"
    scratch.mkdir()
    commit(databases[0])
    run(location, databases[0])
    monkeypatch.setattr(tempfile, "tempdir", str(scratch))
    for blob_dir in (None, str(kept)):
        storage = BackupStorage(location, blob_dir=blob_dir)
        (record,) = (each for each in list(storage.iterator())[-1] if each.blob)
        assert Path(storage.loadBlob(record.oid, record.tid)).read_bytes() == b"0" * 100
        assert len(list(scratch.iterdir())) == (blob_dir is None)
        del storage
        gc.collect()
        assert list(scratch.iterdir()) == []
    assert len(list(kept.iterdir())) == 1


def test_partial_files_of_killed_runs_are_removed_after_a_day(databases: list[Database], tmp_path: Path) -> None:
    location = tmp_path / "backup"
    commit(databases[0])
    run(str(location), databases[0])
    store, known = open_store(str(location)), {path for path in location.rglob("*") if path.is_file()}
    (location / ".ours").touch()

    def leave() -> set[Path]:
        before = set(location.rglob(".*"))
        writing = store.open_writer(f"segments/{'0' * 16}-{'a' * 8}.zst")
        open_files.append(writing)
        writing.__enter__()
        store.create_temporary_file()
        return set(location.rglob(".*")) - before

    open_files: list[Any] = []
    old, new = leave(), leave()
    assert len(old) == len(new) == 2
    for path in [*old, location / ".ours", *known]:
        os.utime(path, (0, time.time() - 90000))
    clean_up(Archive(store))
    assert {path for path in location.rglob("*") if path.is_file()} == known | new | {location / ".ours"}


@pytest.mark.parametrize("others_commits", [1, 3])
def test_run_continues_where_a_concurrent_run_has_ended(
    databases: list[Database], tmp_path: Path, monkeypatch: pytest.MonkeyPatch, others_commits: int
) -> None:
    """The other run publishes first, and its segment ends before or after this run's first segment."""
    db, location = databases[0], f"{tmp_path}/backup"
    commit(db)
    run(location, db)
    begin, tids = db.storage.lastTransaction(), []
    for _ in range(4):
        commit(db)
        tids.append(db.storage.lastTransaction())
    other = Archive(open_store(location))
    pending = [writer.read_source(other, db.storage.cluster)._replace(last_tid=tids[others_commits - 1])]

    def run_other(_: int) -> None:
        if pending:
            with monkeypatch.context() as patch:
                patch.setattr(writer, "read_source", lambda *_: pending.pop())
                patch.setattr(writer, "MAX_SEGMENT_SECONDS", 120.0)
                back_up(other, db.storage.cluster)

    monkeypatch.setattr(writer, "MAX_SEGMENT_SECONDS", 0.0)
    monkeypatch.setattr(writer, "PIECE_BLOB_BYTES", 150)  # two transactions in each segment
    done = back_up(Archive(open_store(location)), db.storage.cluster, on_bytes=run_other)
    archive = Archive(open_store(location))
    assert done.last == archive.manifest.last == tids[-1]
    assert sum(part.transactions for part in archive.manifest.parts if part.after >= begin) == len(tids)
    check(location, db)
