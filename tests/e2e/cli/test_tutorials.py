"""Runs the two tutorials and the examples of the README and the home page, and checks their output."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.support.manual import find_blocks
from tests.support.ports import find_consecutive_ports

ROOT = Path(__file__).parents[3]
TUTORIALS = ROOT / "docs" / "getting-started"
ENVIRONMENT = os.environ | {
    "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
    "PYTHONUNBUFFERED": "1",
}
#: Printed after each command, to split the output of one shell session by command.
SEPARATOR = "--- end of command ---"


class Step(NamedTuple):
    """A command in a tutorial, and the output that the tutorial shows for it."""

    command: str
    output: str

    def check_output(self, actual: str) -> None:
        """Compare the output, in which "..." matches any text."""
        pattern = ".*".join(map(re.escape, self.output.strip().split("...")))
        assert re.fullmatch(pattern, actual.strip(), re.DOTALL), f"$ {self.command}\n{actual}"


def save_scripts(page: str, directory: Path) -> None:
    """Save each Python example under the name that the page gives it."""
    names = re.findall(r"Save this as `(.+?)`", page)
    for name, code in zip(names, find_blocks(page, "python"), strict=True):
        (directory / name).write_text(code)


def parse_steps(page: str) -> list[Step]:
    sessions = "".join(find_blocks(page, "console"))
    return [Step(*step.split("\n", 1)) for step in re.split(r"^\$ ", sessions, flags=re.MULTILINE)[1:]]


def run_steps(steps: list[Step], directory: Path) -> None:
    """Run the commands in one shell, so that they share variables, and check the output of each."""
    script = "".join(f"{step.command}\necho '{SEPARATOR}'\n" for step in steps)
    done = subprocess.run(
        ["bash", "-euc", script], cwd=directory, env=ENVIRONMENT, capture_output=True, text=True, timeout=240
    )
    assert done.returncode == 0, done.stdout + done.stderr
    for step, output in zip(steps, done.stdout.split(SEPARATOR)[:-1], strict=True):
        step.check_output(output)


def test_first_database_tutorial(tmp_path: Path) -> None:
    page = (TUTORIALS / "first-database.md").read_text()
    save_scripts(page, tmp_path)
    steps = parse_steps(page)
    assert steps[-1].command.startswith("raftstorage shell")
    run_steps(steps, tmp_path)


def test_cluster_tutorial(disk_directory: Path) -> None:
    port = find_consecutive_ports(3)
    page = (TUTORIALS / "three-node-cluster.md").read_text()
    page = re.sub(r":744([123])\b", lambda match: f":{port + int(match[1]) - 1}", page)
    save_scripts(page, disk_directory)
    up, *steps = parse_steps(page)
    assert "kill -9 PID" in [step.command for step in steps]

    command = [*up.command.split(), "--port", str(port)]
    with subprocess.Popen(
        command, cwd=disk_directory, env=ENVIRONMENT, stdout=subprocess.PIPE, text=True
    ) as cluster:
        try:
            assert cluster.stdout is not None
            output = ""
            while not (leader := re.search(r"node (\d) leads", output)):
                line = cluster.stdout.readline()
                assert line, output
                output += line
            up.check_output(output)
            pid = dict(re.findall(r"node (\d) is up .* process (\d+)", output))[leader[1]]
            run_steps([Step(step.command.replace("PID", pid), step.output) for step in steps], disk_directory)
        finally:
            cluster.terminate()
            cluster.communicate(timeout=60)
    assert cluster.returncode == 0


@pytest.mark.parametrize(("page", "output"), [("README.md", "hello\n"), ("docs/index.md", "")])
def test_front_page_examples(page, output, cluster, tmp_path):
    source = "\n".join(find_blocks((ROOT / page).read_text(), "python"))
    source, count = re.subn(r"127\.0\.0\.1:7441[\d.:,]*", cluster.addresses, source)
    assert count
    done = subprocess.run(
        [sys.executable, "-c", source], cwd=tmp_path, capture_output=True, text=True, timeout=120
    )
    assert (done.returncode, done.stdout) == (0, output), done.stderr
