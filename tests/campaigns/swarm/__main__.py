"""`python -m tests.campaigns.swarm PLONE CACHE` downloads what the host needs, and runs the campaign offline."""

from __future__ import annotations

import os
import shutil
import signal
import sys
import tempfile
from pathlib import Path
from typing import Annotated

import typer

from tests.campaigns.kubernetes import cgroups
from tests.campaigns.kubernetes.images import CONTAINERFILE, ROOT, bootstrap_debian, collect_wheels
from tests.support.namespaces import run_in_namespaces

#: Maps each required program to the Debian 12 package that provides it.
DEBIAN_PACKAGES = {
    "curl": "curl",
    "debootstrap": "debootstrap",
    "dockerd": "docker.io",
    "ip": "iproute2",
    "/usr/lib/openssh/sftp-server": "openssh-sftp-server",
    "scp": "openssh-client",
    "/usr/lib/postgresql/15/bin/postgres": "postgresql-15",
}


def main(
    plone: Annotated[
        Path, typer.Argument(help="A Python 3.11 environment with Plone, RelStorage and psycopg2-binary.")
    ],
    cache: Annotated[Path, typer.Argument(help="Keeps the images for the next run. Delete it if PLONE changes.")],
    reuse_wheels: Annotated[bool, typer.Option("--reuse-wheels", help="Test the previous run's build.")] = False,
    keep: Annotated[bool, typer.Option("--keep", help="Keep the host until standard input ends.")] = False,
) -> None:
    """Move a site from PostgreSQL to one node and back, upgrade, lose and restore it, and grow to three nodes.

    Requires Debian 12, root and SeaweedFS. The machine's own Docker daemon is not used.
    """
    if os.geteuid():
        sys.exit("the campaign creates namespaces and runs containers: run this command as root")
    if missing := [package for program, package in DEBIAN_PACKAGES.items() if not shutil.which(program)]:
        sys.exit(f"programs are missing: run apt-get install --no-install-recommends {' '.join(missing)}")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))  # so that cleanup runs
    cache = cache.absolute()
    cache.mkdir(parents=True, exist_ok=True)
    if not (cache / "debian.tar").exists():
        bootstrap_debian(cache / "debian.tar")
    # With wheels instead of the source code, the printed `docker build` works offline.
    checkout = cache / "checkout"
    if not reuse_wheels:
        collect_wheels(ROOT, checkout)
    for folder in (Path(CONTAINERFILE).parent, "docs/examples"):
        shutil.copytree(ROOT / folder, checkout / folder, dirs_exist_ok=True)
    (checkout / ".dockerignore").write_text("docs\n")
    with tempfile.TemporaryDirectory(dir=cache, prefix="run-") as directory:
        arguments = [str(plone.absolute()), directory, "keep" if keep else ""]
        try:
            sys.exit(run_in_namespaces([sys.executable, "-um", "tests.campaigns.swarm.runner", *arguments], keep))
        finally:
            cgroups.remove(Path(directory))


if __name__ == "__main__":
    typer.run(main)
