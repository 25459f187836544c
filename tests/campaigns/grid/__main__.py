"""Compares two git revisions: `python -m tests.campaigns.grid OLD NEW`.

Each operation runs under each condition on three nodes, once with each revision's nodes, client and commands. An
oracle then compares the data with a FileStorage, and `end_checks.py` follows. `results.py` defines bad and worse
cells. The exit status is 1 if NEW has such a cell that `accepted.py` does not list.

A fault strikes after a share of the operation's bytes, and hits the node that has served most of them.
`skipped.py` omits cells.

Run it on an idle machine. It needs a C compiler. The slow volumes need root and the blkio controller of
cgroup v1, and are skipped otherwise. Results and logs are kept: delete a cell's JSON file to run it again.
"""

from __future__ import annotations

import itertools
import logging
import os
import signal
import sys
from collections.abc import Collection
from pathlib import Path
from typing import Annotated

import typer

from tests.campaigns.grid import table
from tests.campaigns.grid.comparison import Comparison, extract_revision
from tests.campaigns.grid.conditions import CONDITIONS, SlowVolumes
from tests.campaigns.grid.operations import OPERATIONS
from tests.campaigns.grid.skipped import find_skip_reason
from tests.support.throttled_volume import restart_with_own_mounts


def select_names(chosen: list[str] | None, known: Collection[str]) -> list[str]:
    if unknown := [name for name in chosen or () if name not in known]:
        raise typer.BadParameter(f"unknown name {unknown[0]!r}: choose from {', '.join(known)}")
    return chosen or list(known)


def main(
    old: Annotated[str, typer.Argument(help="A git revision, usually the previous release.")],
    new: Annotated[str, typer.Argument(help="A git revision. Uncommitted changes do not count.")],
    operation: Annotated[list[str] | None, typer.Option(help=f"Only these rows: {', '.join(OPERATIONS)}.")] = None,
    condition: Annotated[
        list[str] | None, typer.Option(help=f"Only these columns: {', '.join(CONDITIONS)}.")
    ] = None,
    cell: Annotated[list[str] | None, typer.Option(help="Only these cells, each as ROW.COLUMN.")] = None,
    directory: Annotated[Path, typer.Option(help="Keeps the data sets, results and logs.")] = Path("build/grid"),
) -> None:
    cells = list(itertools.product(select_names(operation, OPERATIONS), select_names(condition, CONDITIONS)))
    by_name = {".".join(names): names for names in cells}
    cells = [by_name[name] for name in select_names(cell, by_name)]
    if any(CONDITIONS[name] is SlowVolumes for _, name in cells) and not SlowVolumes.find_skip_reason():
        restart_with_own_mounts()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(2))
    logging.disable(logging.WARNING)  # the oracle's clients would interrupt the table
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)  # each process would compile its release again
    try:
        releases = extract_revision(old), extract_revision(new)
    except ValueError as error:
        raise typer.BadParameter(str(error)) from None
    comparison = Comparison(*releases, directory.resolve())
    old_version = releases[0].version()
    typer.echo(f"Each figure is for {old} / {new}. The logs are in {comparison.results}.\n")
    typer.echo(table.format_heading())
    has_passed = True
    for names in cells:
        if reason := find_skip_reason(*names) or CONDITIONS[names[1]].find_skip_reason():
            typer.echo(table.format_skipped(*names, reason))
            continue
        result = comparison.complete_cell(*names)
        typer.echo(table.format_cell(result, old_version))
        has_passed &= table.has_passed(result, old_version)
    raise typer.Exit(0 if has_passed else 1)


if __name__ == "__main__":
    typer.run(main)
