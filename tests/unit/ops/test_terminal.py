"""Tests of command output: terminal encodings, closed pipes, signals and multi-line text."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from io import BytesIO, TextIOWrapper
from pathlib import Path

import pytest
import typer
import ZODB
from raftstorage.client import ClientStorage
from raftstorage.ops.cli import app
from raftstorage.ops.output.terminal import EXIT_BROKEN_PIPE, cli_command, echo
from typer.testing import CliRunner

pytestmark = pytest.mark.integration

USER, NOTE = "/acl Zoë 森", "/straße\nsecond\tline"


@pytest.fixture(scope="module")
def database(tmp_path_factory: pytest.TempPathFactory) -> str:
    """Return the address of a database with two transactions by USER, both described as NOTE."""
    address = f"embedded:{tmp_path_factory.mktemp('place') / 'database'}"
    db = ZODB.DB(ClientStorage(address))
    for number in range(2):
        with db.transaction(NOTE) as connection:
            connection.transaction_manager.get().user = USER
            connection.root()["number"] = number
    db.close()
    return address


def run(*args: str, address: str, charset: str = "utf-8") -> str:
    """Run a command, and return its output on a terminal with the given encoding."""
    done = CliRunner(charset=charset).invoke(app, [*args, "--cluster", address])
    assert done.exit_code == 0, done.output
    return done.stdout_bytes.decode(charset)


def test_unencodable_characters_are_replaced(database: str) -> None:
    assert "  /acl Zoë ?  /straße second line\n" in run("log", address=database, charset="latin-1")
    assert "  /acl Zo? ?  /stra?e second line\n" in run("log", address=database, charset="ascii")


def test_symbols_get_ascii_replacements(monkeypatch: pytest.MonkeyPatch) -> None:
    written = BytesIO()
    monkeypatch.setattr(sys, "stdout", TextIOWrapper(written, "latin-1"))
    cli_command(lambda: echo("✓ Zoë 森 ▁▄█"))()
    assert written.getvalue().decode("latin-1") == "+ Zoë ? 148\n"


def test_tables_are_shown_in_any_encoding(nobody: str) -> None:
    """Narrow columns add an ellipsis. No node responds, so the status must be 1, and not 2 as for a usage
    error.
    """
    done = CliRunner(charset="latin-1").invoke(
        app,
        ["status", "--timeout", "100ms", "--cluster", f"{nobody},localhost{nobody.removeprefix('127.0.0.1')}"],
    )
    assert (done.exit_code, nobody in done.stdout) == (1, True), done.output


def test_an_error_handler_from_the_environment_is_kept(monkeypatch: pytest.MonkeyPatch) -> None:
    written = BytesIO()
    monkeypatch.setattr(sys, "stdout", TextIOWrapper(written, "ascii", "backslashreplace"))
    cli_command(lambda: echo("Zoë"))()
    assert written.getvalue() == b"Zo\\xeb\n"


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGHUP])
def test_a_command_cleans_up_on_a_termination_signal(number: signal.Signals) -> None:
    done = []
    # under nohup the signal is ignored, and the command would keep ignoring it
    signal.signal(number, signal.SIG_DFL)

    def command() -> None:
        try:
            os.kill(os.getpid(), number)
            done.append("the signal was ignored")
        finally:
            done.append("cleaned up")

    with pytest.raises(SystemExit) as end:
        cli_command(command)()
    assert (end.value.code, done) == (128 + number, ["cleaned up"])
    assert signal.getsignal(number) is signal.SIG_DFL


def test_a_multi_line_description_is_shown_on_one_line(database: str) -> None:
    tid = run("log", "-n", "1", address=database).split()[0]
    assert f"user: {USER}\ndescription: /straße second line\n" in run("show", tid, address=database)
    assert run("show", "0", address=database).count(f"{USER}  /straße second line\n") == 2


@pytest.mark.parametrize("command", ["log", "status"])
def test_a_closed_pipe_exits_quietly(database: str, command: str, nobody: str) -> None:
    reader, writer = os.pipe()
    os.close(reader)
    program = Path(sys.executable).with_name("raftstorage")
    address = database if command == "log" else nobody
    with os.fdopen(writer, "wb") as output:
        done = subprocess.run(
            [program, command, "--cluster", address], stdout=output, stderr=subprocess.PIPE, timeout=60
        )
    assert (done.returncode, done.stderr) == (EXIT_BROKEN_PIPE, b"")


def test_an_encoding_error_is_not_a_usage_error() -> None:
    wrong = typer.Typer()

    @wrong.command()
    @cli_command
    def fail() -> None:
        "ë".encode("ascii")

    done = CliRunner().invoke(wrong)
    assert (done.exit_code, type(done.exception)) == (1, UnicodeEncodeError)


def test_undo_accepts_a_user_name_that_is_not_utf8(database: str) -> None:
    """The bytes are stored unchanged, and displayed with replacement characters."""
    tid = run("log", "-n", "1", address=database).split()[0]
    run("undo", tid, "--user", os.fsdecode(b"Zo\xeb"), address=database)
    assert f"  Zo\N{REPLACEMENT CHARACTER}  undo {tid}" in run("log", "-n", "1", address=database)


def test_results_and_errors_show_control_characters_as_text(capsys: pytest.CaptureFixture[str]) -> None:
    @cli_command
    def command() -> None:
        echo("Zoë\x1b[2J\r\x9b\tend")
        raise ValueError("\x1b[2J")

    with pytest.raises(typer.Exit):
        command()
    assert capsys.readouterr() == ("Zoë\\x1b[2J\\r\\x9b\tend\n", "raftstorage: \\x1b[2J\n")
