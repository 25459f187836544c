"""Limits on the disks and the memory of a container."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

_CGROUPS = Path("/sys/fs/cgroup")


@dataclass(frozen=True)
class Limits:
    """The sizes of a node's machine, in bytes."""

    data_bytes: int
    temporary_bytes: int
    memory_bytes: int

    def format_commands(self, cgroup: Path) -> str:
        """Return commands that limit the memory of `cgroup`, and mount two volumes in the current directory."""
        return f"""
            [ ! -e {cgroup}/memory.max ] || limit=memory.max
            echo {self.memory_bytes} > {cgroup}/${{limit:-memory.limit_in_bytes}}
            mkdir data temporary
            truncate -s {self.data_bytes} data.img; mkfs.ext4 -q data.img
            truncate -s {self.temporary_bytes} temporary.img; mkfs.ext4 -q -m 0 -O ^has_journal temporary.img
            mount -o loop data.img data; mount -o loop temporary.img temporary
            chmod 1777 temporary
        """

    def format_bind_options(self, directory: Path) -> str:
        """Return the options of systemd-nspawn for the volumes that were mounted in `directory`."""
        return f"--bind={directory}/data:/var/lib/raftstorage --bind={directory}/temporary:/var/tmp"


def find_memory_hierarchy() -> Path:
    """Return the cgroup in which to create one with a memory limit. In version 1, it is that of this process."""
    for line in Path("/proc/self/cgroup").read_text().splitlines():
        _, controllers, path = line.split(":", 2)
        if controllers == "memory":
            return _CGROUPS / "memory" / path.lstrip("/")
    return _CGROUPS
