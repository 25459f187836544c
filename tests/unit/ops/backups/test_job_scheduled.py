"""Scheduled commands: test restores, and pruning by a continuous backup."""

from __future__ import annotations

import tempfile
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import pytest
from persistent.mapping import PersistentMapping
from raftstorage.client import Blob, Database
from raftstorage.client import open as open_database
from raftstorage.client.backup.archive import Archive
from raftstorage.client.backup.locations import open_store
from raftstorage.client.cluster.calls.admin import Subscription, list_subscriptions
from raftstorage.client.locks import FileLock
from raftstorage.ops.backups import job
from raftstorage.ops.backups.restore import LOCK, restore_into
from raftstorage.ops.cli import app
from typer.testing import CliRunner

pytestmark = pytest.mark.integration


@pytest.fixture
def db(tmp_path: Path) -> Iterator[Database]:
    with closing(open_database(f"embedded:{tmp_path}/data", blob_dir=tmp_path / "blobs")) as found:
        change(found)
        yield found


def change(db: Database) -> None:
    with db.transaction() as connection:
        number = len(connection.root())
        connection.root()[str(number)] = PersistentMapping(picture=Blob(b"%d" % number * 1000))


def run(status: int, *args: str) -> str:
    done = CliRunner().invoke(app, ["backup", *args])
    assert done.exit_code == status, done.output
    return done.output


def only_subscription(db: Database) -> Subscription:
    (found,) = list_subscriptions(db.storage.cluster)
    return found


def test_each_test_restore_is_reported_to_the_database(
    db: Database, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    location, source = f"{tmp_path}/backup", f"--cluster=embedded:{tmp_path}/data"
    scratch = tmp_path / "room"
    scratch.mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(scratch))
    run(0, location, source)
    assert "3 objects in 2 transactions" in run(0, "try", location, source)
    found = only_subscription(db)
    assert (found.name[:-9], found.test_restore_problem) == (location[-91:], "")
    assert found.test_restore_seconds > 0
    assert "3 objects" in run(0, "try", location), "a test restore must work without a cluster to report to"

    archive = Archive(open_store(location))
    segment = Path(location, archive.manifest.parts[0].name)
    data = bytearray(segment.read_bytes())
    data[len(data) // 4] ^= 1
    segment.write_bytes(data)
    run(1, "try", location, source)
    assert segment.name in only_subscription(db).test_restore_problem
    assert list(scratch.iterdir()) == []

    with open_database(f"embedded:{tmp_path}/strange") as unrelated:
        unrelated.run(lambda connection: connection.root())
        assert "another database" in run(1, location, f"--cluster=embedded:{tmp_path}/strange")
        assert list_subscriptions(unrelated.storage.cluster) == [], "a leftover subscription would hold back packs"

    other = tmp_path / "other"
    assert "there is no subscription" in run(1, "try", str(other), source)


def test_interrupted_first_run_is_not_a_backup(db: Database, tmp_path: Path) -> None:
    """Such a backup must not be silently restored as an empty database."""
    location, source = f"{tmp_path}/backup", f"embedded:{tmp_path}/data"
    with job.open_backup_job(Archive(open_store(location)), source, 30.0):
        """The process is killed here."""
    for args in (["list", location], ["try", location], ["verify", location]):
        assert "nothing can be restored yet" in run(1 if "try" in args else 2, *args)
    run(0, location, "--cluster", source)
    assert "any point in time" in run(0, "list", location)


def test_continuous_backup_keeps_pruning(db: Database, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Pruning must repeat, and not happen only at startup."""
    location, rounds = f"{tmp_path}/backup", iter(range(5))

    def wait(seconds: float) -> None:
        if next(rounds, None) is None:
            raise KeyboardInterrupt
        change(db)

    monkeypatch.setattr(job, "time", SimpleNamespace(sleep=wait, time=time.time))
    monkeypatch.setattr(job, "PRUNE_INTERVAL_SECONDS", 0.0)
    run(130, location, f"--cluster=embedded:{tmp_path}/data", "--follow", "--keep=0d")
    ((first, last, _),) = Archive(open_store(location)).spans()
    assert first == last == db.storage.lastTransaction()


def test_restore_removes_the_files_of_a_killed_restore(db: Database, tmp_path: Path) -> None:
    db.run(lambda connection: connection.root().update(n=1))
    archive = Archive(open_store(f"{tmp_path}/backup"))
    job.BackupJob(archive, db.storage.cluster, "ours").run()
    killed, running, others = (tmp_path / f".new-{name}" for name in ("killed", "running", "others"))
    for path in (killed, running, others):
        (path / "node").mkdir(parents=True)
    (killed / LOCK).touch()
    held = FileLock.try_acquire(running / LOCK)
    assert held is not None
    restore_into(archive, archive.resolve_point(None), tmp_path / "new")
    held.release()
    assert {path.name for path in tmp_path.glob(".new-*")} == {running.name, others.name}
    with open_database(f"embedded:{tmp_path}/new") as restored, restored.connect() as connection:
        assert connection.root["n"] == 1
