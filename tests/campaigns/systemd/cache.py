"""Downloads what the machines need, which have no route to anything else: a Debian system, and wheels."""

from __future__ import annotations

import hashlib
import re
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

from tests.campaigns.systemd.manual import ROOT

SUITE, PYTHON_VERSION = "bookworm", "3.11"
PACKAGES = "systemd,systemd-sysv,dbus,openssh-server,python3-venv"
EXTRAS = ("backup", "node", "tls")
NODE_VERSIONS = "ops/image/requirements.txt"
PLONE_VERSIONS = "helm/examples/plone/constraints.txt"


def build_root(cache: Path) -> Path:
    """Return a root file system, which the machines share and never change."""
    root, partial = cache / "root", cache / "root.partial"
    if not root.exists():
        shutil.rmtree(partial, ignore_errors=True)
        subprocess.run(["debootstrap", "--variant=minbase", f"--include={PACKAGES}", SUITE, partial], check=True)
        partial.rename(root)
    return root


def download_wheels(cache: Path, checkout: Path) -> Path:
    """Return a directory with all wheels that building and installing `checkout`, and installing Plone, need."""
    settings = tomllib.loads((checkout / "pyproject.toml").read_text())
    project = settings["project"]
    wanted = {*settings["build-system"]["requires"], *project["dependencies"]}
    wanted.update(each for extra in EXTRAS for each in project["optional-dependencies"][extra])
    wheels = cache / "wheels"
    _download(wheels, sorted(each for each in wanted if not each.startswith("raftstorage[")))
    for pins in (checkout / NODE_VERSIONS, ROOT / PLONE_VERSIONS):
        _download(wheels, ["--no-deps", *re.findall(r"(?m)^\w.*", pins.read_text())])
    return wheels


def _download(wheels: Path, requirements: list[str]) -> None:
    done = wheels / f".{hashlib.sha256(repr(requirements).encode()).hexdigest()}"
    if not done.exists():
        options = ["--quiet", "--only-binary=:all:", f"--python-version={PYTHON_VERSION}", f"--dest={wheels}"]
        subprocess.run([sys.executable, "-m", "pip", "download", *options, *requirements], check=True)
        done.touch()
