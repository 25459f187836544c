"""Tests of paths that tell an absent path from one that cannot be examined.

From Python 3.14, the methods of `Path` return False for every error, so a wrong owner would look like lost data.
These functions return False only for ENOENT and ENOTDIR, and raise any other OSError. They follow symbolic links.
"""

from __future__ import annotations

import os
import stat
from pathlib import Path


def exists(path: Path) -> bool:
    return _stat_if_present(path) is not None


def is_directory(path: Path) -> bool:
    found = _stat_if_present(path)
    return found is not None and stat.S_ISDIR(found.st_mode)


def is_file(path: Path) -> bool:
    """Return whether `path` is a regular file."""
    found = _stat_if_present(path)
    return found is not None and stat.S_ISREG(found.st_mode)


def is_socket(path: Path) -> bool:
    found = _stat_if_present(path)
    return found is not None and stat.S_ISSOCK(found.st_mode)


def _stat_if_present(path: Path) -> os.stat_result | None:
    try:
        return path.stat()
    except (FileNotFoundError, NotADirectoryError):
        return None
    except ValueError:  # no file can have this name, as with a null character
        return None
