"""Limits the memory of the commands that unpickle untrusted records.

An allow-list of classes cannot do that: a large memo index, or a call such as `bytearray(10**11)`, takes only a
few bytes of a pickle.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from raftstorage.ops.errors import CommandError

#: A command may allocate this fraction of the machine's memory, or MIN_ALLOWANCE_BYTES if that is more.
MAX_MEMORY_FRACTION = 0.25
MIN_ALLOWANCE_BYTES = 1 << 30

OUT_OF_MEMORY = (
    "the command reached its memory limit, because a record is malformed or the data is very large. If you trust "
    "the database's writers, set a higher limit with `ulimit -d KILOBYTES`"
)
_PROCESS_MEMORY = Path("/proc/self/statm")


@contextmanager
def limit_memory() -> Iterator[None]:
    """Make excessive allocations raise MemoryError, in all threads and in new child processes.

    A MemoryError that ends the block becomes a CommandError. A limit that the process already has is kept. Does
    nothing on systems other than Linux.
    """
    if sys.platform != "linux" or not _PROCESS_MEMORY.exists():
        yield
        return
    import resource

    soft, hard = resource.getrlimit(resource.RLIMIT_DATA)
    if soft == resource.RLIM_INFINITY:
        page_bytes, data_pages = resource.getpagesize(), int(_PROCESS_MEMORY.read_text().split()[5])
        allowance = max(int(os.sysconf("SC_PHYS_PAGES") * page_bytes * MAX_MEMORY_FRACTION), MIN_ALLOWANCE_BYTES)
        resource.setrlimit(resource.RLIMIT_DATA, (data_pages * page_bytes + allowance, hard))
    try:
        yield
    except MemoryError:
        raise CommandError(OUT_OF_MEMORY) from None
    finally:
        resource.setrlimit(resource.RLIMIT_DATA, (soft, hard))
