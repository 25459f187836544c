"""The container images that the pods need, as archives: RaftStorage, and a pause image for the pod's network."""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

ROOT = Path(__file__).parents[2]
FILE = ROOT / "ops" / "image" / "Containerfile"
NAME = "docker.io/library/raftstorage:0.3.0"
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
    wheels = cache / "wheelhouse"
    (written,) = re.findall(r"pip wheel -w wheelhouse (.+)", FILE.read_text())
    options = written.replace("'", "").split()
    for old in (ROOT / "build" / "lib", wheels):
        shutil.rmtree(old, ignore_errors=True)
    _run(sys.executable, "-m", "pip", "wheel", "-q", "-w", str(wheels), *options)
    _build(FILE, wheels, NAME, archive, f"--build-arg=PYTHON={base or _debian(cache)}")
    return archive


def _debian(cache: Path) -> str:
    """Build a Debian 12 image with Python, for machines that cannot reach an image registry."""
    if subprocess.run(["buildah", "inspect", "--type=image", BASE], capture_output=True).returncode:
        with tempfile.TemporaryDirectory(dir=cache) as name:
            path = Path(name)
            include = "--include=python3,python3-pip,ca-certificates"
            # Run in a separate mount namespace, so that its mounts are gone before the directory is removed.
            _run("unshare", "--mount", "debootstrap", "--variant=minbase", include, "bookworm", str(path / "root"))
            _run("tar", "--exclude=./dev/*", "-C", str(path / "root"), "-cf", str(path / "root.tar"), ".")
            (path / "Containerfile").write_text("FROM scratch\nADD root.tar /\n")
            _build(path / "Containerfile", path, BASE)
    return BASE


def _build(file: Path, context: Path, name: str, archive: Path | None = None, *options: str) -> None:
    """Build an image with `chroot` isolation, which needs no more privileges than root has in a container."""
    _run("buildah", "bud", "-q", "--isolation=chroot", *options, "-f", str(file), "-t", name, str(context))
    if archive:
        archive.unlink(missing_ok=True)
        _run("buildah", "push", "-q", name, f"docker-archive:{archive}:{name}")


def _run(*command: str) -> None:
    subprocess.run(command, cwd=ROOT, check=True)
