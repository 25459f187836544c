"""The limit on the open files of a process that RaftStorage owns: a node or a command."""

from __future__ import annotations

import sys
from contextlib import suppress

#: The open-files limit that a process requests. It is enough for all sessions and the table files of a large
#: database, and for a window of requests to the backup of each database.
TARGET_OPEN_FILES = 65_536
#: The per-process limit on macOS, which reports an unlimited hard limit but may refuse higher values.
MACOS_MAX_OPEN_FILES = 10_240


def raise_open_files_limit() -> None:
    """Raise the soft open-files limit, often only 1,024 or 256, to TARGET_OPEN_FILES or the hard limit."""
    if sys.platform == "win32":
        return
    import resource

    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    for wanted in (TARGET_OPEN_FILES, MACOS_MAX_OPEN_FILES):
        wanted = wanted if hard == resource.RLIM_INFINITY else min(hard, wanted)
        if soft == resource.RLIM_INFINITY or soft >= wanted:
            return
        with suppress(ValueError, OSError):
            return resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
