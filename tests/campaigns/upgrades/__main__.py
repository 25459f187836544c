"""Command line of the rolling upgrade test: `python -m tests.campaigns.upgrades OLD NEW`."""

from __future__ import annotations

import logging
import tempfile
from pathlib import Path
from typing import Annotated

import typer

from tests.campaigns.upgrades.campaign import Plan, run
from tests.support.released import ROOT, Release


def main(
    old: Annotated[Path, typer.Argument(help="Checkout of the old release, with its .venv.")],
    new: Annotated[Path, typer.Argument(help="Checkout of the new release, with its .venv.")] = ROOT,
    tls: Annotated[bool, typer.Option("--tls", help="Use TLS for nodes and clients.")] = False,
    jobs: Annotated[bool, typer.Option("--jobs", help="Also back up, offload, replicate and import.")] = False,
    clients: Annotated[int, typer.Option(min=1, help="Clients per release.")] = 2,
    commits: Annotated[int, typer.Option(min=1, help="Commits per release between two steps.")] = 20,
    seed: Annotated[int, typer.Option(help="Seed of the workload.")] = 0,
) -> None:
    """Upgrade and downgrade a cluster node by node, while clients of both releases run.

    Pass the same checkout twice to measure client waits for a rolling restart without an upgrade.
    """
    if tls and jobs:
        raise typer.BadParameter("--jobs cannot be combined with --tls, because the secondary site has no TLS")
    plan = Plan(Release.of(old), Release.of(new), tls, clients, commits, seed, jobs=jobs)
    logging.getLogger("raftstorage").setLevel(logging.ERROR)  # clients warn about every unreachable node
    with tempfile.TemporaryDirectory(prefix="upgrades-") as directory:
        print(run(plan, Path(directory), print))


if __name__ == "__main__":
    typer.run(main)
