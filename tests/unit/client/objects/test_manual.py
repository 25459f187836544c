"""The examples in the developer guide work together, and its example tests pass."""

from __future__ import annotations

import os
import re
import shlex
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import pytest
import raftstorage.client
from persistent.mapping import PersistentMapping

from tests.support.manual import read_blocks, read_page

pytestmark = pytest.mark.integration

#: File names for the examples in docs/guide/testing.md, in order.
TESTS = ("library.py", "test_library.py", "test_flask.py", "test_fastapi.py", "conftest.py")


def read_examples(page: str) -> list[str]:
    return read_blocks(f"guide/{page}", language="python")


def test_the_shell_finds_what_the_first_example_has_stored(tmp_path: Path) -> None:
    module, example = read_examples("objects.md")[:2]
    (tmp_path / "cars.py").write_text(module)
    (command,) = re.findall(r"^raftstorage (shell .* -c .*)$", read_page("guide/objects.md"), re.MULTILINE)
    shell = [str(Path(sys.executable).with_name("raftstorage")), *shlex.split(command)]
    print_name = [*shell[:-1], 'print(root["beetle"].name)']
    for each, printed in (
        ([sys.executable, "-c", example], ""),
        (print_name, "Beetle 1303\n"),
        (shell, ""),
        (print_name, "Herbie\n"),
    ):
        done = subprocess.run(each, capture_output=True, text=True, timeout=120, cwd=tmp_path)
        assert (done.returncode, done.stdout) == (0, printed), done.stderr


def test_the_tests_of_the_manual_pass(tmp_path: Path) -> None:
    for name, example in zip(TESTS, read_examples("testing.md"), strict=True):
        if name != "test_fastapi.py" or find_spec("fastapi") is not None:
            (tmp_path / name).write_text(example)
    for extra_env in ({}, {"ON_A_CLUSTER": "1"}):
        done = subprocess.run(
            [sys.executable, "-m", "pytest", "-q", "-p", "no:hypothesispytest"],
            capture_output=True,
            text=True,
            cwd=tmp_path,
            env=os.environ | extra_env,
        )
        assert done.returncode == 0 and re.search(r"[23] passed", done.stdout), done.stdout


def test_the_retry_and_history_examples_work(capsys: pytest.CaptureFixture[str]) -> None:
    (retry,) = [example for example in read_examples("objects.md") if "db.run(" in example]
    with raftstorage.client.open("memory:") as db:
        with db.transaction("buy") as connection:
            connection.root["beetle"] = car = PersistentMapping()
            car.name = "Beetle"
        names: dict[str, Any] = {"db": db}
        exec(retry + "".join(read_examples("history.md")), names)  # noqa: S102
        assert names["name"] == "BEETLE"
        assert capsys.readouterr().out.endswith(" buy\nBeetle\n")
        assert db.run(lambda connection: connection.root["beetle"].name) == "Beetle", (
            "the rename must have been undone"
        )
