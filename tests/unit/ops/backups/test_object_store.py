"""Backups in a mock S3 store, with injected faults."""

from __future__ import annotations

import json
import random
from itertools import cycle
from pathlib import Path

import pytest
from raftstorage.client import Blob
from raftstorage.client import open as open_database
from raftstorage.client.backup.archive import Archive
from raftstorage.client.backup.locations import open_store
from raftstorage.client.backup.stores import BackupError
from raftstorage.ops.backups import compaction, job
from raftstorage.ops.cli import app
from raftstorage.proto.stores import retries
from typer.testing import CliRunner

from tests.unit.ops.backups.object_store import Fault, ObjectStore, Request

pytestmark = pytest.mark.integration

#: Transient faults.
TRANSIENT_FAULTS = (
    Fault(500, "InternalError"),
    Fault(503, "SlowDown"),
    Fault(taken=1000),  # the connection breaks in the middle of an upload
    Fault(given=1000),  # the connection breaks in the middle of a download
    Fault(given=0),  # the request succeeds, but its response is lost
    Fault(delay=0.3),
)


def run(*args: str, status: int = 0) -> str:
    done = CliRunner().invoke(app, args)
    assert done.exit_code == status, (done.output, done.exception)
    return done.output


def test_all_backup_commands_work_with_a_bucket(bucket: str, tmp_path: Path) -> None:
    source, location = f"embedded:{tmp_path}/data", f"{bucket}/sites/a b/ü%20?"
    with open_database(source, blob_dir=tmp_path / "blobs") as db, db.transaction() as connection:
        connection.root["blob"] = Blob(b"x" * 20_000_000)
        connection.root["text"] = "one"
    assert " 1 blob, " in run("backup", location, "--cluster", source)
    assert "no new transactions" in run("backup", location, "--cluster", source)
    with open_database(source) as db:
        for number in range(20):
            with db.transaction() as connection:
                connection.root["text"] = str(number)
    run("backup", f"{location}/", "--cluster", source, "--keep", "7d")
    assert json.loads(run("backup", "list", location, "--json"))["moments"][-1]["all"]
    run("backup", "verify", location)
    run("backup", "prune", location, "--keep", "1d")
    run("restore", location, "--dir", str(tmp_path / "restored"))
    for restored in (
        open_database(f"backup:{location}?"),
        open_database(f"embedded:{tmp_path}/restored", blob_dir=tmp_path / "read"),
    ):
        with restored as db:
            root = db.connect().root
            assert root["text"] == "19"
            with root["blob"].open() as file:
                assert len(file.read()) == 20_000_000


def test_transient_faults_are_retried(s3: ObjectStore, bucket: str, rng: random.Random, tmp_path: Path) -> None:
    source, location = f"embedded:{tmp_path}/data", f"{bucket}/site"
    injected: list[Fault | None] = [None]
    faults = cycle(rng.sample(TRANSIENT_FAULTS, len(TRANSIENT_FAULTS)))

    def choose_fault(request: Request) -> Fault | None:
        injected.append(next(faults) if rng.random() < 0.3 and None in injected[-2:] else None)
        return injected[-1]

    s3.choose_fault = choose_fault
    for number in range(6):
        with open_database(source, blob_dir=tmp_path / "blobs") as db, db.transaction() as connection:
            connection.root[str(number)] = Blob(rng.randbytes(1000 if number else 20_000_000))
        run("backup", location, "--cluster", source)
    assert "the backup is intact" in run("backup", "verify", location)
    run("restore", location, "--dir", str(tmp_path / "restored"))
    assert all(each in injected for each in (None, *TRANSIENT_FAULTS))
    with open_database(f"embedded:{tmp_path}/restored") as db:
        assert len(db.connect().root()) == 6


def test_interrupted_listing_is_retried(s3: ObjectStore, bucket: str) -> None:
    store = open_store(bucket)
    store.create("folder/file", b"data")
    pending_faults: list[Fault] = []
    s3.choose_fault = lambda request: pending_faults.pop() if pending_faults else None
    pending_faults += [Fault(given=20)] * 2
    assert store.names() == ["folder"]
    pending_faults += [Fault(given=20)] * 2
    assert [file.name for file in store.files("folder/")] == ["folder/file"]


def test_continuous_backup_survives_outages(
    s3: ObjectStore,
    bucket: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    monkeypatch.setattr(retries, "RETRY_POLICY", (5, 0, 1))
    monkeypatch.setattr(retries, "SHORT_RETRY_POLICY", (5, 0, 1))
    monkeypatch.setattr(job, "MIN_BACKOFF_SECONDS", 0.01)
    with open_database(f"embedded:{tmp_path}/data") as db:
        run = job.BackupJob(Archive(open_store(bucket)), db.storage.cluster, "follower")
        run.run()
        followed = run.run_continuously(0.01)
        for fault in (Fault(503, "SlowDown"), Fault(taken=0)):
            with db.transaction() as connection:
                connection.root[fault.code] = 1
            pending_faults = [fault] * 9
            s3.choose_fault = lambda request, pending_faults=pending_faults: (
                pending_faults.pop() if pending_faults else None
            )
            assert next(followed).last == db.storage.lastTransaction()
            assert not pending_faults
            messages = [record.message for record in caplog.records if record.name == job.__name__]
            assert fault.code in messages[0] and "backup resumed" in messages[-1]
            caplog.clear()
        with db.transaction() as connection:
            connection.root["more"] = 1
        s3.choose_fault = lambda request: Fault(403, "ExpiredToken")
        with pytest.raises(BackupError, match=rf"{bucket}.*: ExpiredToken: "):
            next(followed)


def test_many_small_runs_are_opened_by_few_requests(
    s3: ObjectStore, bucket: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A tiny minimum size makes segments merge like large ones, giving as many levels as a month of runs."""
    monkeypatch.setattr(compaction, "MIN_SEGMENT_BYTES", 1)
    with open_database(f"embedded:{tmp_path}/data") as db:
        run = job.BackupJob(Archive(open_store(bucket)), db.storage.cluster, "follower")
        for number in range(63):
            with db.transaction() as connection:
                connection.root["number"] = number
            run.run()
    s3.requests.clear()
    with open_database(f"backup:{bucket}") as db:
        assert db.connect().root["number"] == 62
    assert len(s3.requests) <= 20
    archive = Archive(open_store(bucket))
    assert len(archive.manifest.parts) <= 7
    assert archive.manifest.restore_chain(archive.manifest.last) == archive.manifest.parts, (
        "a restore must read each byte once"
    )
