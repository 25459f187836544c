"""`python -m tests.campaigns.kubernetes CACHE [CHECK]...` tests the Helm chart on a real Kubernetes cluster."""

from __future__ import annotations

import os
import shutil
import signal
import sys
import tempfile
from pathlib import Path
from typing import Annotated

import typer

from tests.campaigns.kubernetes import binaries, cgroups, images
from tests.campaigns.kubernetes.checks import CHECKS, WITH_PLONE, WITH_PREVIOUS, WITH_PREVIOUS_PLONE
from tests.campaigns.kubernetes.machine import KUBELET_SYSCTLS
from tests.support.downloads import download_tool
from tests.support.helm.charts import pinned_helm
from tests.support.namespaces import run_in_namespaces


def main(
    cache: Annotated[Path, typer.Argument(help="Keeps Kubernetes and the images for the next run, about 2 GB.")],
    names: Annotated[
        list[str] | None, typer.Argument(metavar="[CHECK]...", help=f"Default: all of {', '.join(CHECKS)}.")
    ] = None,
    base: Annotated[str, typer.Option(help="The base image. Default: Debian 12 with Python, built here.")] = "",
    image: Annotated[
        Path | None,
        typer.Option(help="Use this image archive, such as CACHE/raftstorage.tar, and the other images in CACHE."),
    ] = None,
    keep: Annotated[
        bool,
        typer.Option(
            "--keep",
            help="Keep the cluster until standard input ends. Each line of input names a check to run with its "
            "current code, or CHECK:STEP to resume a check that has steps.",
        ),
    ] = False,
) -> None:
    """Start Kubernetes in separate Linux namespaces, install the chart, and check its guarantees.

    Requires Linux, root, micromamba and some Debian 12 packages, which it lists if they are missing. Exit status:
    0 if all checks pass, 1 if a check fails, 2 if the checks cannot run on this machine.
    """
    if problem := _find_problem(names or []):
        typer.echo(problem, err=True)
        raise typer.Exit(2)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))  # so that cleanup runs
    cache = cache.absolute()
    cache.mkdir(parents=True, exist_ok=True)
    programs = binaries.install(cache)
    archives = [images.pause(cache), image.absolute() if image else images.product(cache, base)]
    for name, users, build in (
        ("plone", WITH_PLONE, images.plone),
        ("upgrade", WITH_PREVIOUS, images.previous),
        ("previous-plone", WITH_PREVIOUS_PLONE, images.previous_plone),
    ):
        if users.intersection(names or CHECKS):
            archive = cache / f"{name}.tar"
            if not (image and archive.is_file()):
                build(archive, base)
            archives.append(archive)
    sysctls = _read_sysctls()
    with tempfile.TemporaryDirectory(dir=cache, prefix="run-") as directory:
        helms = Path(directory, "bin")
        helms.mkdir()
        (helms / "helm").symlink_to(pinned_helm(4))
        (helms / "helm3").symlink_to(pinned_helm(3))
        if {"alerts", "shared-prometheus"}.intersection(names or CHECKS):
            (helms / "prometheus").symlink_to(download_tool("prometheus.py") / "prometheus")
        os.environ["PATH"] = f"{helms}:{programs}:{Path(sys.executable).parent}:{os.environ['PATH']}"
        arguments = [directory, os.pathsep.join(map(str, archives)), "keep" if keep else "", *(names or CHECKS)]
        try:
            status = run_in_namespaces(
                [sys.executable, "-m", "tests.campaigns.kubernetes.runner", *arguments], keep
            )
        finally:
            cgroups.remove(Path(directory))
    if _read_sysctls() != sysctls:
        typer.echo(f"the host's sysctls have changed from {sysctls} to {_read_sysctls()}", err=True)
        raise typer.Exit(1)
    raise typer.Exit(status)


def _find_problem(names: list[str]) -> str:
    """Return why the checks cannot run, or "" if they can."""
    if unknown := [name for name in names if name not in CHECKS]:
        return f"there is no check {unknown[0]!r}: choose from {', '.join(CHECKS)}"
    if os.geteuid():
        return "the checks create namespaces and run containers: run this command as root"
    if missing := binaries.missing():
        return f"programs are missing: run apt-get install --no-install-recommends {' '.join(missing)}"
    if not shutil.which("micromamba"):
        return "micromamba is missing: install it, so that Kubernetes can be installed from conda-forge"
    return ""


def _read_sysctls() -> dict[str, str]:
    return {name: Path("/proc/sys", name).read_text().strip() for name in KUBELET_SYSCTLS}


if __name__ == "__main__":
    typer.run(main)
