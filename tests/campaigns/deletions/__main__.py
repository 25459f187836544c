"""Mass deletions must not disturb a large cluster: `python -m tests.campaigns.deletions DIRECTORY`.

Three nodes run with default settings while a client makes small commits. They pack the history, pack away the
oldest half of the blobs, replace a follower, repair a damaged leader, and lose their leader during a large commit.
Both packs also run at a tenth of the size, to compare CPU times. The targets assume an idle machine.
"""

from __future__ import annotations

import enum
import shutil
from collections.abc import Collection, Iterator
from contextlib import contextmanager, nullcontext
from pathlib import Path
from typing import Annotated

import typer
from raftstorage.ops.local import LocalCluster

from tests.campaigns.deletions import events
from tests.campaigns.deletions.builder import Size, build_site, copy_directory
from tests.support.released import Release

MAX_SMALL_COMMIT_SECONDS, MAX_ADDITION_SECONDS, MAX_CPU_RATIO, MAX_REPLACEMENT_RATIO = 1.0, 2.0, 13.0, 1.5
#: The Helm chart's limit for a node.
MAX_MEMORY_BYTES = 2 << 30


class Phase(enum.StrEnum):
    HISTORY = "pack-history"
    BLOBS = "pack-blobs"
    REPLACEMENT = "replacement"
    REPAIR = "repair"
    INTERRUPTION = "interrupted-commit"


PACKS = {Phase.HISTORY, Phase.BLOBS}


@contextmanager
def start_copy(site: Path, release: Release) -> Iterator[LocalCluster]:
    """Run a copy of a site. Its logs remain until the next run."""

    class Cluster(LocalCluster):
        def python(self, i: int) -> str:
            return release.python

    copy_directory(site, site.with_suffix(".run"))
    with Cluster(3, site.with_suffix(".run"), start_timeout=events.TIMEOUT_SECONDS) as cluster:
        yield cluster
    for i in cluster.members:
        shutil.rmtree(cluster.node_directory(i))


class Campaign:
    """Runs phases, and prints whether they meet their targets."""

    def __init__(self, directory: Path, large_commit: int, *, verifies: bool) -> None:
        self._directory, self._large_commit, self._verifies = directory, large_commit, verifies
        self.has_missed = False

    def report(self, text: str, is_met: bool) -> None:
        self.has_missed |= not is_met
        print(f"{'ok' if is_met else 'MISSED':7}{text}", flush=True)

    def run(self, size: Size, release: Release, phases: Collection[Phase]) -> dict[Phase, events.Result]:
        """Run the phases in their usual order, on one copy of the site. An older release has no targets."""
        print(f"{size}, release {release.name}", flush=True)
        results = {}
        with start_copy(build_site(self._directory, size), release) as cluster:
            for phase in filter(phases.__contains__, Phase):
                verifies = self._verifies and release.is_current and phase in PACKS
                with events.verify_repeatedly(cluster) if verifies else nullcontext():
                    result = results[phase] = self._run_phase(cluster, size, phase)
                self.report(f"{phase}: {result}", not release.is_current or meets_targets(phase, result))
        return results

    def _run_phase(self, cluster: LocalCluster, size: Size, phase: Phase) -> events.Result:
        match phase:
            case Phase.HISTORY:
                return events.pack(cluster, size.objects)
            case Phase.BLOBS:
                return events.remove_old_blobs(cluster, size.blobs // 2)
            case Phase.REPLACEMENT:
                return events.replace_follower(cluster)
            case Phase.REPAIR:
                return events.repair_leader(cluster)
        result, seconds = events.interrupt_large_commit(cluster, self._large_commit)
        self.report(
            f"after the election, a client added 200 objects in {seconds:.2f} s", seconds <= MAX_ADDITION_SECONDS
        )
        return result


def meets_targets(phase: Phase, result: events.Result) -> bool:
    return (
        result.elections == (1 if phase in (Phase.REPAIR, Phase.INTERRUPTION) else 0)
        and result.findings == (1 if phase is Phase.REPAIR else 0)
        and result.memory_bytes <= MAX_MEMORY_BYTES
        and (phase is Phase.INTERRUPTION or max(result.commit_seconds) <= MAX_SMALL_COMMIT_SECONDS)
    )


def main(
    directory: Annotated[Path, typer.Argument(help="Keeps the built sites, which later runs reuse.")],
    objects: Annotated[int, typer.Option(min=1000, help="Objects with history.")] = 1_000_000,
    blobs: Annotated[int, typer.Option(min=200)] = 200_000,
    blob_bytes: Annotated[int, typer.Option(min=1, max=256 << 10, help="The size of each blob.")] = 21_000,
    large_commit: Annotated[int, typer.Option(min=20_000, help="Objects in the interrupted commit.")] = 100_000,
    phase: Annotated[list[Phase] | None, typer.Option(help="Run only this phase. Repeatable.")] = None,
    verify: Annotated[bool, typer.Option(help="Keep the nodes checking their disks during the packs.")] = False,
    old: Annotated[
        Path | None,
        typer.Option(help="An older checkout with a .venv. Its nodes repeat the packs and the replacement."),
    ] = None,
    compare: Annotated[bool, typer.Option(help="Also pack a site of a tenth of the size.")] = True,
    run: Annotated[bool, typer.Option("--run/--build-only")] = True,
) -> None:
    phases, current = set(phase or Phase), Release("current")
    size, tenth = (Size(objects // divisor, blobs // divisor, blob_bytes) for divisor in (1, 10))
    compare = compare and Phase.BLOBS in phases
    for each in (size, tenth) if compare else (size,):
        build_site(directory.absolute(), each)
    if not run:
        return
    campaign = Campaign(directory.absolute(), large_commit, verifies=verify)
    results = campaign.run(size, current, phases)
    if compare:
        smaller = campaign.run(tenth, current, phases & PACKS)
        ratio = results[Phase.BLOBS].cpu_seconds / smaller[Phase.BLOBS].cpu_seconds
        campaign.report(
            f"the pack of ten times the blobs took {ratio:.1f} times the CPU time", ratio <= MAX_CPU_RATIO
        )
    older = campaign.run(size, Release.of(old), phases & {*PACKS, Phase.REPLACEMENT}) if old else {}
    if Phase.REPLACEMENT in older:
        ratio = results[Phase.REPLACEMENT].seconds / older[Phase.REPLACEMENT].seconds
        campaign.report(
            f"the replacement took {ratio:.2f} times the older release's time", ratio <= MAX_REPLACEMENT_RATIO
        )
    raise typer.Exit(campaign.has_missed)


if __name__ == "__main__":
    typer.run(main)
