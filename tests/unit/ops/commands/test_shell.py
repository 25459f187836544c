"""Tests of `raftstorage shell`, in scripts and interactively."""

from __future__ import annotations

import os
import pty
import subprocess
import sys
import types
from pathlib import Path
from typing import Any

import pytest
import transaction
from raftstorage.ops.cli import app
from typer.testing import CliRunner

pytestmark = pytest.mark.integration

CARS = "from persistent import Persistent\nclass Car(Persistent): pass\n"


@pytest.fixture
def db_address(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    (tmp_path / "cars_of_the_shell.py").write_text(CARS)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    return "embedded:./data"


def test_scripts_and_commands(db_address: str, capsys: pytest.CaptureFixture[str]) -> None:
    def shell(*args: str, script: str = "") -> tuple[int, str, str]:
        done = CliRunner().invoke(app, ["shell", db_address, *args], input=script)
        return done.exit_code, done.stdout, done.stderr

    make = "import cars_of_the_shell as cars; root['car'] = cars.Car(); root.car.x = 1; transaction.commit()"
    assert shell("-c", make) == (0, "", f"created an empty database in {Path.cwd() / 'data'}\n")
    code, out, err = shell(script="def show():\n    print(root.car.x, db, __name__)\nshow()\nroot.car.x = 2\n")
    assert (code, out) == (0, f"1 <Database 'unnamed' on embedded:{Path.cwd() / 'data'}> __main__\n")
    assert err == "uncommitted changes were discarded: call transaction.commit() to save changes\n"
    code, out, err = shell("-c", "print(root.car.x); 1 / 0")
    assert (code, out) == (1, "1\n")
    assert err.startswith('Traceback (most recent call last):\n  File "<command>", line 1')
    code, _, err = shell("--read-only", "-c", "root.car.x = 3; transaction.commit()")
    assert code == 1
    assert "ReadOnlyError" in err
    assert transaction.get()._resources == [], "leftover changes would affect later code in this process"
    assert shell("-c", "x = (")[0] == 1
    uri = f"raftstorage+embedded://{Path.cwd() / 'data'}"
    done = CliRunner().invoke(app, ["shell", uri, "--read-only", "-c", "root.car.x = 3; transaction.commit()"])
    assert (done.exit_code, "ReadOnlyError" in done.stderr) == (1, True)


@pytest.mark.parametrize(
    ("location", "options", "expected"),
    [
        ("embedded:{}", [], 10),
        ("embedded:{}", ["--timeout", "7"], 7),
        ("raftstorage+embedded://{}", [], 30),
        ("raftstorage+embedded://{}", ["--timeout", "7"], 7),
        ("raftstorage+embedded://{}?wait_timeout=9", ["--timeout", "7"], 9),
    ],
)
def test_timeout(db_address: str, location: str, options: list[str], expected: int) -> None:
    script = "print(db.storage.cluster.wait_timeout)"
    done = CliRunner().invoke(app, ["shell", location.format(Path.cwd() / "data"), *options, "-c", script])
    assert float(done.stdout) == expected


def test_a_backup_can_be_opened(db_address: str) -> None:
    def run(*args: str) -> str:
        done = CliRunner().invoke(app, [*args])
        assert done.exit_code == 0, done.output
        return done.stdout

    run("shell", db_address, "-c", "root['n'] = 7; transaction.commit()")
    run("backup", "copy", "--cluster", db_address)
    for more in ([], ["--read-only"]):
        assert run("shell", "backup:copy", *more, "-c", "print(root.n)") == "7\n"


def test_a_terminal_gets_a_prompt_or_ipython(db_address: str, monkeypatch: pytest.MonkeyPatch) -> None:
    ours, theirs = pty.openpty()
    program = Path(sys.executable).with_name("raftstorage")
    one = subprocess.Popen([program, "shell", db_address], stdin=theirs, stdout=theirs, stderr=theirs)
    os.close(theirs)
    os.write(ours, b"y\nroot['n'] = 7\nprint(root.n * 6)\nexit()\n")
    output = b""
    try:
        while b"uncommitted changes" not in output:
            output += os.read(ours, 1000)
        assert one.wait(60) == 0
    finally:
        one.kill()
        one.wait()
        os.close(ours)
    assert b"There is no database in data. Create one?" in output
    assert b"42\r\n" in output
    assert b"transaction.commit() to save your changes" in output

    got: dict[str, Any] = {}
    ipython = types.SimpleNamespace(start_ipython=lambda argv, user_ns: got.update(user_ns))
    monkeypatch.setitem(sys.modules, "IPython", ipython)  # type: ignore[arg-type]
    monkeypatch.setattr("sys.stdin", types.SimpleNamespace(isatty=lambda: True))
    from raftstorage.ops.commands.shell import shell

    shell(db_address)
    assert set(got) == {"root", "connection", "db", "transaction"}
