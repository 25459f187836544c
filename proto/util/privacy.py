"""Keeps data from the machine's other accounts, whatever the umask. The group's permissions are left alone."""

from __future__ import annotations

import os
import stat
from contextlib import suppress
from pathlib import Path

#: The permissions of a new file with data, before the umask is applied.
PRIVATE_FILE_MODE = 0o660


def hide_from_others(path: Path) -> None:
    """Remove the permissions of "others", except from a directory that all accounts share, such as /tmp."""
    with suppress(OSError):  # another account may own the path, or its file system may have no permissions
        mode = stat.S_IMODE(path.stat().st_mode)
        if mode & stat.S_IRWXO and not mode & stat.S_ISVTX:
            path.chmod(mode & ~stat.S_IRWXO)


def hide_if_empty(directory: Path) -> None:
    """Hide a directory that is about to get its first data. A user who opens it up later keeps that choice."""
    with suppress(OSError), os.scandir(directory) as entries:
        if all(each.name == "lost+found" for each in entries):
            hide_from_others(directory)
