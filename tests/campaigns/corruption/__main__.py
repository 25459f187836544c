"""Damages the files of real nodes, with TLS and under a writer: `python -m tests.campaigns.corruption DIRECTORY`.

A case is named FILE/DAMAGE/NODES/FINDER, such as `table/bit/leader/read`. The damage hits a leader, a follower,
both, or a single node, and a read, `verify`, a start, a pack or a compaction finds it.

No client may get wrong data or lose a commit, and with three nodes no operation may fail. A node with a damaged
blob or record must keep running, and repair itself if it has an intact peer. A node that is reported healthy must
restart, and serve all data. A node that exits is restarted only if the systemd unit would restart it.
"""

from __future__ import annotations

import logging
import random
import re
from pathlib import Path
from typing import Annotated

import typer

from tests.campaigns.corruption.cases import list_cases, run_case
from tests.campaigns.corruption.site import CURRENT
from tests.support.released import Release


def main(
    directory: Annotated[Path, typer.Argument(help="Keeps the templates, and the files of each failed case.")],
    only: Annotated[str, typer.Option(help="A regular expression that selects cases by name.")] = "",
    sample: Annotated[
        int | None, typer.Option(min=1, help="Run only this number of cases, drawn at random.")
    ] = None,
    seed: Annotated[int, typer.Option(help="Selects the sample, and the offsets in files without items.")] = 0,
    beside: Annotated[
        Path | None,
        typer.Option(help="An older checkout with a .venv, which runs the client and the intact nodes."),
    ] = None,
    run: Annotated[bool, typer.Option("--run/--list")] = True,
) -> None:
    logging.disable(logging.WARNING)
    names = [name for name in list_cases() if re.search(only, name)]
    if not names:
        raise typer.BadParameter(f"no case matches {only!r}; see --list")
    if sample:
        names = random.Random(seed).sample(names, min(sample, len(names)))
    if not run:
        print(*names, sep="\n")
        return
    failures = 0
    for name in names:
        try:
            outcome = run_case(name, directory.absolute(), seed, Release.of(beside) if beside else CURRENT)
            print(f"ok     {name}: {outcome}", flush=True)
        except Exception as error:
            failures += 1
            print(f"FAILED {name}: {type(error).__name__}: {error}", flush=True)
    print(f"{len(names) - failures} of {len(names)} cases passed")
    raise typer.Exit(failures > 0)


if __name__ == "__main__":
    typer.run(main)
