"""Conventions of the command line: help, naming the database, relative times and mistyped subcommands."""

from __future__ import annotations

import subprocess
import sys
import time
from pathlib import Path

import pytest
from raftstorage.ops.cli import app
from raftstorage.proto import SOFTWARE_VERSION
from raftstorage.proto.tids import parse_point_in_time, tid_to_seconds
from typer.testing import CliRunner

pytestmark = pytest.mark.integration


def test_help_is_grouped_and_imports_no_command() -> None:
    code = "import sys; sys.modules['grpc'] = None; from raftstorage.ops.cli import app; app(['-h'])"
    text = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True).stdout
    first = text.partition("Run a database:\n")[2].splitlines()[:3]
    assert [line.split()[0] for line in first] == ["demo", "up", "serve"]
    for word in ("--version", "version"):
        assert CliRunner().invoke(app, [word]).stdout == f"raftstorage {SOFTWARE_VERSION}\n"


@pytest.mark.parametrize(
    ("typed", "completions"), [("re", {"revert", "restore", "recover"}), ("log --sin", {"--since"})]
)
def test_the_shell_completes_commands_and_options(typed: str, completions: set[str]) -> None:
    environment = {
        "_RAFTSTORAGE_COMPLETE": "complete_bash",
        "COMP_WORDS": f"raftstorage {typed}",
        "COMP_CWORD": str(len(typed.split())),
    }
    assert set(CliRunner(env=environment).invoke(app, prog_name="raftstorage").stdout.split()) == completions


def test_the_package_runs_as_a_module() -> None:
    command = [sys.executable, "-m", "raftstorage.ops", "--help"]
    assert subprocess.check_output(command, text=True).startswith("Usage: raftstorage [OPTIONS]")


def test_the_database_comes_from_the_variable_unless_it_is_given(tmp_path: Path) -> None:
    uri = f"raftstorage+embedded://{tmp_path}/data"
    run = CliRunner(env={"RAFTSTORAGE_URI": f"{uri}?cache_size=1MB"}).invoke
    for args in (["shell", "-c", "root['n'] = 1; transaction.commit()"], ["pack", "--time", "2 days ago"]):
        done = run(app, args)
        assert done.exit_code == 0, done.output
        assert f"using the database {uri} from RAFTSTORAGE_URI" in done.stderr
    listed = run(app, ["log", "--since", "1h"])
    assert (bool(listed.stdout), listed.stderr) == (True, "")
    assert run(app, ["log", "--until", "1h"]).stdout == ""
    other = CliRunner(env={"RAFTSTORAGE_URI": "nonsense"}).invoke
    for args in ([uri], ["--cluster", uri], ["--cluster", uri], ["--cluster", f"embedded:{tmp_path}/data"]):
        assert other(app, ["log", *args]).stdout == listed.stdout
        assert other(app, ["shell", *args, "-c", "print(root['n'])"]).stdout == "1\n"
    assert "given twice" in other(app, ["log", uri, "--cluster", uri]).stderr
    for command in ("import", "follow"):
        assert "RAFTSTORAGE_URI" not in run(app, [command, "--help"]).stdout


def test_an_unknown_uri_parameter_does_not_select_the_default_database(tmp_path: Path) -> None:
    uri = f"raftstorage+embedded://{tmp_path}/data"
    run = CliRunner().invoke
    refused = run(app, ["pack", "--days=0", f"{uri}?database=shop"])
    assert (refused.exit_code, "unknown URI parameter 'database'" in refused.stderr) == (2, True)
    assert (
        run(
            app, ["pack", "--days=0", f"{uri}?database_name=main&connection_pool_size=3&client_label=web"]
        ).exit_code
        == 0
    )


@pytest.mark.parametrize(
    ("option", "advice"),
    [("read_only=yes", "read_only"), ("demostorage=yes", "demostorage"), ("pack_gc=no", "--no-collect")],
)
def test_pack_refuses_a_uri_that_forbids_it(option: str, advice: str, tmp_path: Path) -> None:
    uri = f"raftstorage+embedded://{tmp_path}/data"
    run = CliRunner().invoke
    for number in range(2):
        assert run(app, ["shell", uri, "-c", f"root['n'] = {number}; transaction.commit()"]).exit_code == 0
    history = run(app, ["log", f"{uri}?{option}"]).stdout
    refused = run(app, ["pack", "--days=0", "--collect", f"{uri}?{option}"])
    assert (refused.exit_code, advice in refused.stderr) == (2, True)
    assert run(app, ["log", uri]).stdout == history != ""


@pytest.mark.parametrize(("text", "seconds"), [("1h", 3600), ("2 hours ago", 7200), ("1d 30m ago", 88_200)])
def test_a_relative_time_counts_back_from_now(text: str, seconds: int) -> None:
    before = time.time()
    found = tid_to_seconds(parse_point_in_time(text)) + seconds
    assert before - 0.01 <= found <= time.time() + 0.01


def test_a_dry_run_of_revert_creates_no_database(tmp_path: Path) -> None:
    arguments = ["revert", "reports", "--at", "1h", "--cluster", f"embedded:{tmp_path}/data", "--dry-run"]
    done = CliRunner().invoke(app, arguments)
    assert (done.exit_code, "there is no database" in done.stderr) == (1, True)
    assert not list(tmp_path.iterdir())


def test_pack_rejects_a_unit_that_could_mean_months(tmp_path: Path) -> None:
    done = CliRunner().invoke(app, ["pack", f"embedded:{tmp_path}/data", "--time", "6m"])
    assert (done.exit_code, "minutes or months" in done.stderr) == (2, True)


@pytest.mark.parametrize("word", ["lsit", "lst", "lists", "lisp"])
def test_a_mistyped_subcommand_makes_no_backup(word: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    done = CliRunner().invoke(app, ["backup", word, "--cluster", "embedded:data"])
    assert (done.exit_code, "Did you mean 'list'?" in done.stderr) == (2, True)
    assert not list(tmp_path.iterdir())
