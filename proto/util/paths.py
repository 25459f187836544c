"""Interprets paths that no shell has processed, such as paths in a configuration file or a systemd unit."""

from __future__ import annotations

import os
import re
from pathlib import Path

#: Matches the start of a path component that a shell would have changed: a quote, or a variable.
_SHELL_SYNTAX = re.compile(r"""["']|\$[A-Za-z_{(]""")


def expand_path(text: str, base: Path = Path()) -> Path:
    """Return the path that `text` names, relative to `base`, with a leading `~` expanded.

    A path that exists as written is returned unchanged, because older releases created databases at such paths.

    Raises:
        ValueError: The path has quotes, a variable or an unknown user. Taken literally, it would silently
            become a new, empty database.
    """
    if os.access(base / text, os.F_OK):
        return base / text
    try:
        path = base / Path(text).expanduser() if text.startswith("~") else base / text
    except RuntimeError:
        raise ValueError(
            f"cannot use the path {text!r}: the home directory is unknown. Write the full path"
        ) from None
    for each in (path, *path.parents):
        if _SHELL_SYNTAX.match(each.name) and not os.access(each, os.F_OK):
            raise ValueError(
                f"cannot use the path {text!r}: quotes and variables are not interpreted here. Write the full "
                "path without them, or create the directory first if that is its real name"
            )
    return path


def expand_home(text: str) -> str:
    """Apply `expand_path` to a text that starts with `~`, and return any other text unchanged."""
    return str(expand_path(text)) if text.startswith("~") else text
