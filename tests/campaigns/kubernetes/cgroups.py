"""The cgroups of a run's machines.

A kubelet kills the pods in its cgroup that it does not know, so each machine of each run has its own cgroup.
"""

from __future__ import annotations

import os
from pathlib import Path

ROOT = Path("/sys/fs/cgroup")


def create(run: Path, machine: str) -> str:
    """Create the cgroup of a machine of the run in the directory `run`, and return its name."""
    name = f"{run.name}.{machine}"
    for hierarchy in _list_hierarchies():
        (hierarchy / name).mkdir(exist_ok=True)
        if (shares := hierarchy / name / "cpu.shares").exists():  # the weight that a kubelet gives to all its pods
            shares.write_text(str(1024 * (os.cpu_count() or 1)))
    return f"/{name}"


def remove(run: Path) -> None:
    """Remove all cgroups of the run in the directory `run`. They must be empty."""
    for hierarchy in _list_hierarchies():
        for top in hierarchy.glob(f"{run.name}.*"):
            for directory, _, _ in os.walk(top, topdown=False):
                Path(directory).rmdir()


def _list_hierarchies() -> list[Path]:
    """Return the only hierarchy of cgroup v2, or all hierarchies of cgroup v1."""
    return [ROOT] if (ROOT / "cgroup.procs").exists() else [each.parent for each in ROOT.glob("*/cgroup.procs")]
