"""Progress bars and tables: what a terminal shows, and what a pipe receives."""

from __future__ import annotations

import json
import re
from io import StringIO
from pathlib import Path

import pytest
from persistent.list import PersistentList
from raftstorage.client import ClientStorage
from raftstorage.client import open as open_database
from raftstorage.ops.cli import app
from raftstorage.ops.inspection import log
from raftstorage.ops.output import progress
from rich.console import Console
from typer.testing import CliRunner

pytestmark = pytest.mark.integration

#: Commands to run in this order, and the title of the bar that each shows.
LONG_COMMANDS = {
    "backup ./backup --cluster embedded:data": "backing up",
    "backup verify ./backup": "verifying",
    "backup try ./backup": "restoring",
    "restore ./backup --dir restored": "restoring",
    "export Data.fs --cluster embedded:data": "copying",
    "import Data.fs --cluster embedded:imported": "copying",
    "pack embedded:data --days 0 --dry-run": "reading",
    "verify embedded:data": "node 1",
}


@pytest.fixture(autouse=True)
def database(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    with open_database("embedded:data") as db, db.transaction("fill") as connection:
        connection.root["text"] = "x" * 3000


def test_a_terminal_shows_a_bar_with_a_total(monkeypatch: pytest.MonkeyPatch) -> None:
    for command, title in LONG_COMMANDS.items():
        terminal = Console(file=(screen := StringIO()), force_terminal=True, no_color=True, width=120)
        monkeypatch.setattr(progress, "create_console", lambda terminal=terminal, **_: terminal)
        done = CliRunner().invoke(app, command.split())
        assert done.exit_code == 0, done.output
        assert re.search(rf"{title}.*\d/[1-9]", screen.getvalue()), command


def test_a_pipe_receives_only_the_result() -> None:
    for command in (*LONG_COMMANDS, "pack embedded:data --days 0", "keep-garbage embedded:data"):
        done = CliRunner().invoke(app, [*command.split(), "--json"])
        notice = r"restoring from .*\nthe restore needs about .* free\n" if command.startswith("restore") else ""
        assert done.exit_code == 0 and re.fullmatch(notice, done.stderr), (command, done.stderr)
        assert json.loads(done.stdout)


def test_revert_counts_the_objects_that_it_reads_and_writes(monkeypatch: pytest.MonkeyPatch) -> None:
    with open_database("embedded:data") as db:
        db.run(lambda connection: connection.root().update(folder=PersistentList([PersistentList([1])])))
        before = db.storage.lastTransaction().hex()
        db.run(lambda connection: connection.root["folder"][0].clear())
    terminal = Console(file=(screen := StringIO()), force_terminal=True, no_color=True, width=120)
    monkeypatch.setattr(progress, "create_console", lambda **_: terminal)
    done = CliRunner().invoke(app, ["revert", "folder", "--at", before, "--cluster", "embedded:data"])
    assert done.exit_code == 0, done.output
    assert re.search(r"reading.* 3/3 objects.*reverting.* 1/1 objects", screen.getvalue(), re.DOTALL)


def test_restore_prints_a_command_that_a_shell_can_run() -> None:
    assert CliRunner().invoke(app, ["backup", "./backup", "--cluster", "embedded:data"]).exit_code == 0
    done = CliRunner().invoke(app, ["restore", "./backup", "--dir", "my data"])
    assert done.stdout.endswith("raftstorage serve --dir 'my data'\n")


def test_the_log_table_has_object_counts_and_sizes(monkeypatch: pytest.MonkeyPatch) -> None:
    storage = ClientStorage("embedded:data")
    try:
        (latest,) = log.latest_transactions(storage, log.TransactionFilter(), 1)
        row = log.format_table_row(storage, latest)
        monkeypatch.setattr(log, "MAX_MEASURED_RECORDS", 0)
        assert " 0+ " in log.format_table_row(storage, latest)
    finally:
        storage.close()
    assert re.fullmatch(rf"{latest.tid.hex()}  [\d-]{{10}} [\d:]{{8}} +1 +3\.0 KiB  - +fill", row)
    assert row.index("fill") == log.TABLE_HEADER.index("description")
