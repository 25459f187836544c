"""Runs the two tutorials and the examples of the README and the home page, and checks their output."""

from __future__ import annotations

import functools
import itertools
import os
import re
import subprocess
import sys
from pathlib import Path
from typing import NamedTuple

from tests.support.commands import install_forking_command
from tests.support.manual import find_blocks
from tests.support.polling import wait_for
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

    @property
    def is_status(self) -> bool:
        return self.command.startswith("raftstorage status")

    def check_output(self, actual: str) -> None:
        """Compare the output, in which "..." matches any text."""
        normalize = normalize_status if self.is_status else str.strip
        pattern = ".*".join(map(re.escape, normalize(self.output).split("...")))
        assert re.fullmatch(pattern, normalize(actual), re.DOTALL), f"$ {self.command}\n{actual}"


def normalize_status(output: str) -> str:
    """Remove what differs between two runs of `status`: numbers, the columns' widths, and which node leads."""
    lines = [" ".join(line.split()) for line in re.sub(r"\d[\d.]*( [KMG]iB)?", "N", output).strip().splitlines()]
    runs = itertools.groupby(lines, key=lambda line: line.startswith("N "))
    return "\n".join(line for is_table, run in runs for line in (sorted(run) if is_table else run))


def save_scripts(page: str, directory: Path) -> None:
    """Save each Python example under the name that the page gives it."""
    names = re.findall(r"Save this as `(.+?)`", page)
    for name, code in zip(names, find_blocks(page, "python"), strict=True):
        (directory / name).write_text(code)


def parse_steps(page: str) -> list[Step]:
    sessions = "".join(find_blocks(page, "console"))
    return [Step(*step.split("\n", 1)) for step in re.split(r"^\$ ", sessions, flags=re.MULTILINE)[1:]]


def run_steps(steps: list[Step], directory: Path, environment: dict[str, str] = ENVIRONMENT) -> None:
    """Run the commands in one shell, so that they share variables, and check the output of each."""
    script = "".join(f"{step.command}\necho '{SEPARATOR}'\n" for step in steps)
    done = subprocess.run(
        ["bash", "-euc", script], cwd=directory, env=environment, capture_output=True, text=True, timeout=240
    )
    assert done.returncode == 0, done.stdout + done.stderr
    for step, output in zip(steps, done.stdout.split(SEPARATOR)[:-1], strict=True):
        step.check_output(output)


def run_cluster_steps(steps: list[Step], directory: Path) -> None:
    """Repeat each `status` until the cluster has settled, which it has by the time a reader types the command."""
    set_addresses, *steps = steps
    environment = ENVIRONMENT | {"PATH": install_forking_command(directory / "bin")}
    for is_status, group in itertools.groupby(steps, key=lambda step: step.is_status):
        run = functools.partial(run_steps, [set_addresses, *group], directory, environment)
        if is_status:
            wait_for(lambda run=run: run() is None, "the output of status", retry_on=(AssertionError,))
        else:
            run()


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
            steps = [Step(step.command.replace("PID", pid), step.output) for step in steps]
            run_cluster_steps(steps, disk_directory)
        finally:
            cluster.terminate()
            cluster.communicate(timeout=60)
    assert cluster.returncode == 0


def read_front_page(page: str, addresses: str) -> str:
    text, count = re.subn(r"127\.0\.0\.1:7441[\d.:,]*", addresses, (ROOT / page).read_text())
    assert count
    return text


def test_readme_example(cluster, open_storage, tmp_path):
    (source,) = find_blocks(read_front_page("README.md", cluster.addresses), "python")
    subprocess.run([sys.executable, "-c", source], cwd=tmp_path, check=True, timeout=120)
    assert b"hello" in open_storage(cluster.addresses).load(bytes(8))[0]


def test_home_page_example_runs_in_a_new_terminal(cluster, tmp_path):
    page = read_front_page("docs/index.md", cluster.addresses)
    save_scripts(page, tmp_path)
    (tmp_path / ".venv").symlink_to(sys.prefix)
    run_steps(parse_steps(page), tmp_path, os.environ | {"PATH": os.defpath})
