"""The container images that the pods need, as archives: RaftStorage, Plone and a pause image."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from raftstorage.proto import SOFTWARE_VERSION

from tests.campaigns.kubernetes import manual
from tests.campaigns.kubernetes.manual import ROOT
from tests.support.released import PREVIOUS

NAME = f"docker.io/library/raftstorage:{SOFTWARE_VERSION}"
#: The image tag of the previous release, from which upgrades start.
PREVIOUS_TAG = "previous"
PREVIOUS_NAME = f"docker.io/library/raftstorage:{PREVIOUS_TAG}"
CONTAINERFILE = "ops/image/Containerfile"
PAUSE = "localhost/pause:1"
PAUSES = """
#include <signal.h>
#include <unistd.h>
static void end(int signal) { _exit(0); }
int main(void) {
    signal(SIGTERM, end);
    signal(SIGINT, end);
    for (;;) pause();
}
"""
BASE = "localhost/raftstorage-base:bookworm"
#: A mock of `docker`, which builds on the image $BASE with buildah, and pushes to the file $ARCHIVE.
MOCK_DOCKER = """
docker() {
    [ "$1 $2 $3" = "build --push -t" ] || return 1
    buildah bud -q --isolation=chroot --build-arg="PYTHON=$BASE" "${@:3}"
    buildah push -q "$4" "docker-archive:$ARCHIVE:$4"
}
"""


def pause(cache: Path) -> Path:
    archive = cache / "pause.tar"
    if not archive.is_file():
        with tempfile.TemporaryDirectory() as name:
            path = Path(name)
            (path / "pause.c").write_text(PAUSES)
            _run("gcc", "-static", "-O", "-o", str(path / "pause"), str(path / "pause.c"))
            (path / "Containerfile").write_text('FROM scratch\nCOPY pause /pause\nENTRYPOINT ["/pause"]\n')
            _build(path / "Containerfile", path, PAUSE, archive)
    return archive


def product(cache: Path, base: str) -> Path:
    """Build the image from the Containerfile. `base` is the base image; the default is Debian 12 with Python."""
    archive = cache / "raftstorage.tar"
    _build_product(ROOT, cache / "wheelhouse", NAME, archive, base)
    return archive


def _build_product(checkout: Path, wheels: Path, name: str, archive: Path, base: str) -> None:
    collect_wheels(checkout, wheels)
    option = f"--build-arg=PYTHON={base or _debian(archive.parent)}"
    _build(checkout / CONTAINERFILE, wheels, name, archive, option)


def collect_wheels(checkout: Path, wheels: Path) -> None:
    """Fill the directory `wheels` for an offline build, with the command that the Containerfile prints."""
    (written,) = re.findall(r"pip wheel -w wheelhouse (.+)", (checkout / CONTAINERFILE).read_text())
    options = written.replace("'", "").split()
    for old in (checkout / "build" / "lib", wheels):
        shutil.rmtree(old, ignore_errors=True)
    _run(sys.executable, "-m", "pip", "wheel", "-q", "-w", str(wheels), *options, directory=checkout)


def plone(archive: Path, base: str) -> None:
    """Run the manual's commands for the Plone image in a copy of the checkout, with an empty pip cache."""
    with tempfile.TemporaryDirectory(dir=archive.parent) as name:
        checkout = Path(name, "checkout")
        files = subprocess.check_output(["git", "ls-files", "-z"], cwd=ROOT, text=True).split("\0")[:-1]
        for file in files:
            (checkout / file).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(ROOT / file, checkout / file, follow_symlinks=False)
        # ZEO stands for a site's add-ons, and lets the same image run the site that is moved.
        commands = manual.block("-t REGISTRY/plone-site").replace(" Plone ", " Plone ZEO ")
        _build_plone(checkout, commands, archive, base)


def previous_plone(archive: Path, base: str) -> None:
    """Build the Plone image with the previous release's client, by the manual of that release."""
    with tempfile.TemporaryDirectory(dir=archive.parent) as name:
        checkout = extract_previous(Path(name, "checkout"))
        commands = manual.block("-t REGISTRY/plone-site", str(checkout / "docs/operations/kubernetes.md"))
        _build_plone(checkout, commands.replace("plone-site:1", f"plone-site:{PREVIOUS_TAG}"), archive, base)


def _build_plone(checkout: Path, commands: str, archive: Path, base: str) -> None:
    archive.unlink(missing_ok=True)
    variables = {
        "PIP_CACHE_DIR": str(checkout.parent / "pip"),
        "PIP_QUIET": "1",
        "BASE": base or _debian(archive.parent),
        "ARCHIVE": str(archive),
    }
    subprocess.run(["bash", "-ec", MOCK_DOCKER + commands], cwd=checkout, env=os.environ | variables, check=True)


def previous(archive: Path, base: str) -> None:
    """Build the image of the previous release from its own Containerfile."""
    with tempfile.TemporaryDirectory(dir=archive.parent) as name:
        checkout = extract_previous(Path(name))
        _build_product(checkout, checkout / "wheelhouse", PREVIOUS_NAME, archive, base)


def extract_previous(directory: Path) -> Path:
    """Extract the files of the previous release into `directory`."""
    files = subprocess.run(["git", "archive", PREVIOUS], cwd=ROOT, check=True, stdout=subprocess.PIPE).stdout
    directory.mkdir(exist_ok=True)
    subprocess.run(["tar", "-x", "-C", str(directory)], input=files, check=True)
    return directory


def _debian(cache: Path) -> str:
    """Build a Debian 12 image with Python, for machines that cannot reach an image registry."""
    if subprocess.run(["buildah", "inspect", "--type=image", BASE], capture_output=True).returncode:
        with tempfile.TemporaryDirectory(dir=cache) as name:
            path = Path(name)
            bootstrap_debian(path / "root.tar")
            (path / "Containerfile").write_text("FROM scratch\nADD root.tar /\n")
            _build(path / "Containerfile", path, BASE)
    return BASE


def bootstrap_debian(archive: Path) -> None:
    """Write the root file system of Debian 12 with Python to a tar file."""
    with tempfile.TemporaryDirectory(dir=archive.parent) as name:
        root, partial = f"{name}/root", Path(name, "root.tar")
        include = "--include=python3,python3-pip,ca-certificates"
        # Run in a separate mount namespace, so that its mounts are gone before the directory is removed.
        _run("unshare", "--mount", "debootstrap", "--variant=minbase", include, "bookworm", root)
        _run("tar", "--exclude=./dev/*", "--exclude=*.deb", "-C", root, "-cf", str(partial), ".")
        partial.rename(archive)


def _build(file: Path, context: Path, name: str, archive: Path | None = None, *options: str) -> None:
    """Build an image with `chroot` isolation, which needs no more privileges than root has in a container."""
    _run("buildah", "bud", "-q", "--isolation=chroot", *options, "-f", str(file), "-t", name, str(context))
    if archive:
        archive.unlink(missing_ok=True)
        _run("buildah", "push", "-q", name, f"docker-archive:{archive}:{name}")


def _run(*command: str, directory: Path = ROOT) -> None:
    subprocess.run(command, cwd=directory, check=True)
