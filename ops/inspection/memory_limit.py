"""Limits the memory of the commands that unpickle untrusted records.

An allow-list of classes cannot do that: a large memo index, or a call such as `bytearray(10**11)`, takes only a
few bytes of a pickle.
"""

from __future__ import annotations

import math
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from raftstorage.ops.output.errors import CommandError
from raftstorage.proto.util.presence import exists

#: A command may allocate this fraction of the machine's memory, or MIN_ALLOWANCE_BYTES if that is more.
MAX_MEMORY_FRACTION = 0.25
MIN_ALLOWANCE_BYTES = 1 << 30
#: In a container, it may allocate at most this fraction of the remaining memory, which a node may share.
CONTAINER_FRACTION = 0.5

OUT_OF_MEMORY = (
    "the command reached its memory limit, because a record is malformed or the data is very large. If you trust "
    "the database's writers, set a higher limit with `ulimit -d KILOBYTES`"
)
_PROCESS_MEMORY = Path("/proc/self/statm")
#: For cgroup v2 and v1: the controller in /proc/self/cgroup, its directory, the file with its limit, and the row
#: of `memory.stat` with the memory that the kernel cannot reclaim.
_CGROUP_VERSIONS = (("", "", "memory.max", "anon"), ("memory", "memory", "memory.limit_in_bytes", "total_rss"))


def measure_container_room(root: Path = Path("/")) -> float:
    """Return the bytes that this process's cgroup and its ancestors still allow, or infinity."""
    room = math.inf
    with suppress(OSError):
        for line in (root / "proc/self/cgroup").read_text().splitlines():
            _, controllers, name = line.split(":", 2)
            group = Path(name.lstrip("/"))
            for controller, mount, limit_file, row in _CGROUP_VERSIONS:
                # A container may see its own cgroup at the top of the mount, whatever the cgroup's name is.
                for each in (group, *group.parents) if controller in controllers.split(",") else ():
                    directory = root / "sys/fs/cgroup" / mount / each
                    with suppress(OSError, ValueError, KeyError):  # the limit is "max" if there is none
                        usage = dict(map(str.split, (directory / "memory.stat").read_text().splitlines()))
                        room = min(room, int((directory / limit_file).read_text()) - int(usage[row]))
    return max(room, 0)


@contextmanager
def limit_memory() -> Iterator[None]:
    """Make excessive allocations raise MemoryError, in all threads and in new child processes.

    A MemoryError that ends the block becomes a CommandError. A limit that the process already has is kept. Does
    nothing on systems other than Linux.
    """
    if sys.platform != "linux" or not exists(_PROCESS_MEMORY):
        yield
        return
    import resource

    soft, hard = resource.getrlimit(resource.RLIMIT_DATA)
    if soft == resource.RLIM_INFINITY:
        page_bytes, data_pages = resource.getpagesize(), int(_PROCESS_MEMORY.read_text().split()[5])
        allowance = max(int(os.sysconf("SC_PHYS_PAGES") * page_bytes * MAX_MEMORY_FRACTION), MIN_ALLOWANCE_BYTES)
        allowance = int(min(allowance, CONTAINER_FRACTION * measure_container_room()))
        resource.setrlimit(resource.RLIMIT_DATA, (data_pages * page_bytes + allowance, hard))
    try:
        yield
    except MemoryError:
        raise CommandError(OUT_OF_MEMORY) from None
    finally:
        resource.setrlimit(resource.RLIMIT_DATA, (soft, hard))
