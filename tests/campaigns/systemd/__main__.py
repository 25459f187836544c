"""Command line of the systemd campaign: `python -m tests.campaigns.systemd CACHE`.

The campaign moves Plone from ZEO, adds a read replica, kills the leader under `drill watch`, loses machines,
restores from a base image, and packs.

`--sized` gives the nodes a hundredth of the disks that docs/operations/sizing.md recommends for a site of 32 GiB,
half of the memory, and a /tmp that is smaller than the largest blob. It needs loop devices and `mkfs.ext4`.
"""

from __future__ import annotations

import shutil
import subprocess
import time
from pathlib import Path
from typing import Annotated

import typer

from tests.campaigns.hosts.network import find_skip_reason
from tests.campaigns.systemd import sized
from tests.campaigns.systemd.cache import build_root, download_wheels
from tests.campaigns.systemd.campaign import list_steps, require_no_crash
from tests.campaigns.systemd.choices import Choices
from tests.campaigns.systemd.lab import Lab
from tests.campaigns.systemd.limits import Limits
from tests.campaigns.systemd.manual import ROOT
from tests.campaigns.systemd.plone import PloneSite
from tests.campaigns.systemd.repair import repair_after_pack


def extract(revision: str, directory: Path) -> Path:
    directory.mkdir(parents=True)
    archive = subprocess.run(["git", "archive", revision], cwd=ROOT, stdout=subprocess.PIPE, check=True)
    subprocess.run(["tar", "-xC", directory], input=archive.stdout, check=True)
    return directory


def prepare_lab(cache: Path, old: str, *, has_bucket: bool, limits: Limits | None = None) -> Lab:
    directory = cache / ("run-bucket" if has_bucket else "run-directory")
    shutil.rmtree(directory, ignore_errors=True)
    revisions = {"old": old, "new": "HEAD"}
    checkouts = {name: extract(revision, directory / name) for name, revision in revisions.items() if revision}
    (wheels,) = {download_wheels(cache, each) for each in checkouts.values()}
    return Lab(directory, build_root(cache), wheels, checkouts, has_bucket=has_bucket, limits=limits)


def main(
    cache: Annotated[Path, typer.Argument(help="Keeps downloads, Plone, and each kind of backup's last run.")],
    old: Annotated[str, typer.Option(help="Start with this git revision, and upgrade to HEAD.")] = "",
    bucket: Annotated[bool, typer.Option("--bucket/--directory", help="The kind of backup.")] = True,
    repair: Annotated[bool, typer.Option("--repair", help="Only damage a table, and pack.")] = False,
    is_sized: Annotated[
        bool, typer.Option("--sized", help="Only run all jobs, on machines of the printed sizes.")
    ] = False,
    choices: Annotated[
        bool, typer.Option("--choices", help="Only reboot and restore, with late volumes and the printed policy.")
    ] = False,
) -> None:
    """Type the Plone guide and the systemd procedures into containers, while files are uploaded to Plone."""
    missing = [each for each in ("systemd-nspawn", "debootstrap", "ssh", "scp") if not shutil.which(each)]
    if reason := find_skip_reason() or (missing and f"these commands are missing: {', '.join(missing)}"):
        raise SystemExit(f"cannot run the campaign: {reason}")
    started = time.monotonic()
    with prepare_lab(cache.resolve(), old, has_bucket=bucket, limits=sized.LIMITS if is_sized else None) as lab:
        lab.start()
        if choices:
            for choice in Choices(lab, cache).list_steps():
                print(f"{time.monotonic() - started:4.0f} s: {choice.__doc__}", flush=True)
                choice()
            print("the nodes have waited for their volumes, and the restore has stopped before it did harm")
            return
        if bucket:
            lab.start_bucket()
        if repair:
            repair_after_pack(lab)
            print("systemd has restarted the damaged node once, and the node has repaired itself")
            return
        site = PloneSite(lab)
        for step in sized.list_steps(lab) if is_sized else list_steps(lab):
            print(f"{time.monotonic() - started:4.0f} s: {step.__doc__}", flush=True)
            step(site)
            require_no_crash(lab)
    print(f"{time.monotonic() - started:4.0f} s: all steps have passed")


if __name__ == "__main__":
    typer.run(main)
