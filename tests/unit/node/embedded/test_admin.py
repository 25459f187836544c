"""CLI commands can use an `embedded:` database while an application has it open."""

from __future__ import annotations

import os
from pathlib import Path

import pytest
from raftstorage.client import open as open_database
from raftstorage.client.cluster.calls.admin import list_subscriptions

from tests.support.commands import run_command

pytestmark = pytest.mark.integration


def run(*words: str) -> str:
    done = run_command(*words, cwd=Path.cwd(), timeout=100)
    assert done.returncode == 0, done.stderr
    return done.stdout


def test_commands_are_served_by_the_owning_process(disk_directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RAFTSTORAGE_TLS", str(disk_directory))  # for clusters that the commands also use
    address, backup = f"embedded:{disk_directory}/data", str(disk_directory / "backup")
    with open_database(address) as db:
        with db.transaction("the first") as connection:
            connection.root["n"] = 1
        tid = db.storage.lastTransaction()
        assert "2 transactions" in run("backup", backup, "--cluster", address)
        assert "the first" in run("log", "--cluster", address)
        run("undo", tid.hex(), "--cluster", address)
        run("shell", address, "--command", "root['n'] = 2; transaction.commit()")
        run("revert", "0x0", "--at", tid.hex(), "--cluster", address)
        run("export", f"{disk_directory}/Data.fs", "--cluster", address)
        run("pack", "--days=0", "--cluster", address)
        (copy,) = list_subscriptions(db.storage.cluster)
        assert "all is well" in run("status", "--cluster", address)
        assert f"node 1 at {address}: " in run("verify", "--references", "--cluster", address)
        assert str(os.getpid()) in run("clients", "--cluster", address)
        assert copy.name in run("unsubscribe", os.path.relpath(backup), "--cluster", address)
        assert list_subscriptions(db.storage.cluster) == []
        with db.transaction() as connection:
            assert connection.root["n"] == 1
    assert not (disk_directory / "data" / "socket").exists()
    assert "intact" in run("verify", "--cluster", address)
    with open_database(f"backup:{backup}") as old, old.connect() as connection:
        assert connection.root["n"] == 1
