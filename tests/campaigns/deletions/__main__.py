"""Mass deletions must not disturb a large cluster: `python -m tests.campaigns.deletions DIRECTORY`.

Three nodes run with default settings while a client makes small commits. They pack the history, pack away the
oldest half of the blobs, replace a follower, and lose their leader during a large commit. Both packs also run at a
tenth of the size, to compare CPU times. The targets assume an idle machine.
"""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Annotated

import typer
from raftstorage.ops.local import LocalCluster

from tests.campaigns.deletions import events
from tests.campaigns.deletions.builder import Size, build_site, copy_directory

MAX_SMALL_COMMIT_SECONDS, MAX_ADDITION_SECONDS, MAX_CPU_RATIO = 1.0, 2.0, 13.0


@contextmanager
def start_copy(site: Path) -> Iterator[LocalCluster]:
    """Run a copy of a site. Its logs remain until the next run."""
    copy_directory(site, site.with_suffix(".run"))
    with LocalCluster(3, site.with_suffix(".run"), start_timeout=events.TIMEOUT_SECONDS) as cluster:
        yield cluster
    for i in cluster.members:
        shutil.rmtree(cluster.node_directory(i))


def main(
    directory: Annotated[Path, typer.Argument(help="Keeps the built sites, which later runs reuse.")],
    objects: Annotated[int, typer.Option(min=1000, help="Objects with history.")] = 1_000_000,
    blobs: Annotated[int, typer.Option(min=200)] = 200_000,
    blob_bytes: Annotated[int, typer.Option(min=1, max=256 << 10, help="The size of each blob.")] = 21_000,
    large_commit: Annotated[int, typer.Option(min=20_000, help="Objects in the interrupted commit.")] = 100_000,
    compare: Annotated[bool, typer.Option(help="Also pack a site of a tenth of the size.")] = True,
    run: Annotated[bool, typer.Option("--run/--build-only")] = True,
) -> None:
    sizes = [Size(objects // divisor, blobs // divisor, blob_bytes) for divisor in ((1, 10) if compare else (1,))]
    sites = {size: build_site(directory.absolute(), size) for size in sizes}
    verdicts, cpu_seconds = [], []

    def report(text: str, is_met: bool) -> None:
        verdicts.append(is_met)
        print(f"{'ok' if is_met else 'MISSED':7}{text}", flush=True)

    def check_undisturbed(name: str, result: events.Result) -> None:
        report(
            f"{name}: {result}", not result.elections and max(result.commit_seconds) <= MAX_SMALL_COMMIT_SECONDS
        )

    for size in sizes if run else ():
        print(size, flush=True)
        with start_copy(sites[size]) as cluster:
            check_undisturbed("pack of the history", events.pack(cluster, size.objects))
            check_undisturbed(
                "pack of half the blobs", result := events.remove_old_blobs(cluster, size.blobs // 2)
            )
            cpu_seconds.append(result.cpu_seconds)
            if size == sizes[0]:
                check_undisturbed("replacement of a node", events.replace_follower(cluster))
                result, seconds = events.interrupt_large_commit(cluster, large_commit)
                report(f"interrupted commit: {result}", result.elections == 1)
                report(f"another client added 200 objects in {seconds:.2f} s", seconds <= MAX_ADDITION_SECONDS)
            else:
                ratio = cpu_seconds[0] / cpu_seconds[1]
                report(
                    f"the pack of ten times the blobs took {ratio:.1f} times the CPU time", ratio <= MAX_CPU_RATIO
                )
    raise typer.Exit(not all(verdicts))


if __name__ == "__main__":
    typer.run(main)
