"""Tests of `raftstorage migrate` through the command line."""

from __future__ import annotations

import json
import re
import signal
import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest
from raftstorage.ops.cli import app
from typer.testing import CliRunner

from tests.support.commands import run_command

pytestmark = pytest.mark.integration

CARS = "from persistent import Persistent\nclass Car(Persistent):\n    price = 1\n"
STEPS = """
from cars import Car
from raftstorage.client import Steps

steps = Steps()


@steps.each(1, Car)
def in_cents(car):
    car.price *= 100


@steps.once(2)
def look(connection):
    connection.root["total"] = sum(car.price for car in connection.root["cars"]) / connection.root["by"]
"""
FILL = "from cars import Car; root['cars'] = [Car() for _ in range({many})]; root['by'] = 0; transaction.commit()"

Run = Callable[..., "subprocess.CompletedProcess[str]"]


@pytest.fixture
def run(tmp_path: Path) -> Run:
    (tmp_path / "cars.py").write_text(CARS)
    (tmp_path / "migrations.py").write_text(STEPS)

    def run(command: str, *args: str) -> subprocess.CompletedProcess[str]:
        return run_command(command, "embedded:./data", *args, cwd=tmp_path, timeout=120)

    return run


def test_dry_run_failure_retry_and_status(run: Run) -> None:
    assert run("shell", "-c", FILL.format(many=30)).returncode == 0
    left = run("migrate", "--status")
    assert (left.returncode, left.stdout, left.stderr) == (
        1,
        "   1  in_cents  pending\n   2  look      pending\n",
        "",
    )
    tried = run("migrate", "--dry-run")
    assert tried.returncode == 1
    assert tried.stdout == "step 1, in_cents: would be done, 30 objects\n"
    assert tried.stderr.startswith('Traceback (most recent call last):\n  File "')
    assert re.search(r'migrations.py", line 15, in look\n', tried.stderr)
    assert tried.stderr.endswith("raftstorage: step 2, look: ZeroDivisionError: division by zero\n")
    failed = run("migrate")
    assert failed.stdout == "step 1, in_cents: done, 30 objects\n"
    assert failed.stderr.endswith("by zero. Earlier work is committed: fix the step, and run the command again\n")
    run("shell", "-c", "root['by'] = 3; transaction.commit()")
    done = run("migrate")
    assert (done.returncode, done.stdout, done.stderr) == (0, "step 2, look: done\n", "")
    assert run("shell", "-c", "print(root['total'])").stdout == "1000.0\n"
    again = run("migrate")
    assert (again.returncode, again.stdout) == (0, "nothing to do: all steps have been applied\n")
    status = run("migrate", "--status", "--json")
    assert status.returncode == 0
    one, _ = json.loads(status.stdout)["steps"]
    assert (one["number"], one["name"], one["objects"], one["done"][:2]) == (1, "in_cents", 30, "20")


def test_a_killed_migration_resumes(run: Run, tmp_path: Path) -> None:
    """The process is killed in the middle of a step at least twice."""
    many = 1000
    assert run("shell", "-c", FILL.format(many=many)).returncode == 0
    die = "if next(count) == 400: os.kill(os.getpid(), signal.SIGKILL)"
    steps = STEPS.replace("    car.price *= 100", f"    {die}\n    car.price *= 100")
    head = "import os, signal, itertools\ncount = itertools.count()\n"
    (tmp_path / "migrations.py").write_text(head + steps)
    codes = []
    while not codes or codes[-1] == -signal.SIGKILL:
        codes.append(run("migrate").returncode)
        assert len(codes) < 20
    assert len(codes) > 2
    prices = run("shell", "-c", "print(len(root['cars']), {car.price for car in root['cars']})").stdout
    assert prices == f"{many} {{100}}\n"


def test_a_backup_cannot_be_migrated() -> None:
    done = CliRunner().invoke(app, ["migrate", "backup:somewhere", "--dry-run"])
    assert done.exit_code == 2
    assert "cannot migrate a backup, because it is read-only: restore it" in " ".join(done.stderr.split())


def test_an_import_error_is_reported(run: Run, tmp_path: Path) -> None:
    (tmp_path / "cars.py").unlink()
    done = run("migrate")
    assert done.returncode == 2
    assert re.search(r'migrations.py", line 2, in <module>', done.stderr)
    assert done.stderr.endswith(
        "raftstorage: migrations cannot be imported: ModuleNotFoundError: No module named 'cars'\n"
    )
    assert not (tmp_path / "data").exists()
