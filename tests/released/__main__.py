"""Records a release, so that later releases are tested against it: `python -m tests.released COMMIT`.

Run it in this checkout, with the interpreter of an environment that has that release and its extra `all`. It
writes the release's sample data to `tests/released/COMMIT`, and its documented names to `names.txt`.
"""

from __future__ import annotations

import shutil
import subprocess
import tempfile
from importlib import import_module
from pathlib import Path

import typer

from tests.released import names
from tests.released.samples import write_samples

HERE = Path(__file__).parent
PACKAGES = ("client", "node", "ops", "proto")


def run_git(*arguments: str, text: str = "") -> str:
    done = subprocess.run(["git", *arguments], cwd=HERE.parents[1], input=text, capture_output=True, text=True)
    if done.returncode:
        raise typer.BadParameter(f"`git {arguments[0]}` failed: {done.stderr.strip()}")
    return done.stdout


def find_foreign_module(commit: str) -> Path | None:
    """Return an installed module that the commit does not have. Later commits keep the version number."""
    released = set(run_git("ls-tree", "-r", "--format=%(objectname)", commit, "--", *PACKAGES).split())
    directories = [Path(import_module(f"raftstorage.{package}").__file__).parent for package in PACKAGES]
    modules = [path for directory in directories for path in directory.rglob("*.py")]
    hashes = run_git("hash-object", "--stdin-paths", text="".join(f"{path}\n" for path in modules)).split()
    return next((path for path, found in zip(modules, hashes, strict=True) if found not in released), None)


def main(commit: str) -> None:
    commit = run_git("rev-parse", "--verify", "--short=8", f"{commit}^{{commit}}").strip()
    if module := find_foreign_module(commit):
        raise typer.BadParameter(
            f"cannot record {commit}: the installed {module} is not from that commit. Install the release into "
            "another environment, and use its interpreter"
        )
    offered = names.list_names(run_git("show", f"{commit}:{names.CHART_VALUES}"))
    manual = run_git("grep", "-h", "", commit, "--", "docs/*.md", ":!docs/internals", ":!docs/decisions")
    names.replace_released_names(names.select_mentioned(offered, manual))
    typer.echo(f"replaced {names.NAMES_FILE}")
    if (target := HERE / commit).exists():
        typer.echo(f"kept the samples in {target}")
        return
    with tempfile.TemporaryDirectory() as home:
        write_samples(Path(home))
        shutil.copytree(home, target)
    typer.echo(f"wrote the samples to {target}")


if __name__ == "__main__":
    typer.run(main)
