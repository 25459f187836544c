"""Recognizes the files of a repozo backup, whose full backup looks like a complete Data.fs."""

from __future__ import annotations

import re
from pathlib import Path

from raftstorage.ops.output.errors import CommandError

#: The name of a full or an incremental backup. Such names sort by time.
_NAME = re.compile(r"\d{4}(-\d\d){5}\.(?P<increment>delta)?fs(?P<compressed>z)?")


def refuse_partial_backup(path: Path) -> None:
    """Raise CommandError if `path` is a file of a repozo backup that only `repozo --recover` can make whole."""
    name = _NAME.fullmatch(path.name)
    if name and (name["increment"] or name["compressed"] or _has_increments(path)):
        raise CommandError(
            f"cannot import {path}: it is only one file of a repozo backup. Import the result of "
            "`repozo --recover --repository DIRECTORY --output Data.fs`",
            2,
        )


def _has_increments(full: Path) -> bool:
    """Return whether the next backup in the directory is incremental."""
    later = sorted(each.name for each in full.parent.iterdir() if each.stem > full.stem)
    following = next(filter(None, map(_NAME.fullmatch, later)), None)
    return following is not None and bool(following["increment"])
