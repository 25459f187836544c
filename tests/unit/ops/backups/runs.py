"""Helpers for tests that run the backup command against an embedded database."""

from __future__ import annotations

from types import SimpleNamespace

from raftstorage.client import Blob
from raftstorage.client.backup.archive import Archive
from raftstorage.client.backup.locations import open_store
from raftstorage.ops import retries
from raftstorage.ops.backups import job
from raftstorage.ops.cli import app
from typer.testing import CliRunner


def run_cli(status, *args):
    """Run a command, assert its exit status, and return its output."""
    done = CliRunner().invoke(app, [*map(str, args)])
    assert done.exit_code == status, done.output
    return done.output


def read_manifest(location):
    return Archive(open_store(str(location))).manifest


def commit_blob(db, data=b""):
    """Commit a new blob, and return the tid."""
    with db.transaction() as connection:
        name = f"blob-{len(connection.root())}"
        connection.root()[name] = Blob(data or name.encode() * 100)
    return db.storage.lastTransaction()


def script_follow(monkeypatch, *steps):
    """Run one of `steps` instead of each pause of `--follow`, then interrupt the command (exit status 130)."""
    remaining = list(steps)

    def pause(seconds):
        if not remaining:
            raise KeyboardInterrupt
        remaining.pop(0)()

    monkeypatch.setattr(job, "time", SimpleNamespace(sleep=pause, time=job.time.time))
    monkeypatch.setattr(retries, "time", job.time)
