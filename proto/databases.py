"""The rules for database names, which clients, nodes and commands share."""

from __future__ import annotations

import re

#: The name of the default database, which is ZEO's default storage name. An empty name means the same.
DEFAULT_DATABASE = "1"
MAX_NAME_CHARS = 63
#: The maximum number of databases that one transaction can change atomically.
MAX_JOINT_PARTICIPANTS = 16

_NAME = re.compile(rf"[A-Za-z0-9][A-Za-z0-9_.-]{{0,{MAX_NAME_CHARS - 1}}}")


def is_valid_name(name: str) -> bool:
    """Return whether a database may have this name."""
    return _NAME.fullmatch(name) is not None


def is_default_name(name: str) -> bool:
    """Return whether `name` selects the default database in every cluster."""
    return name in ("", DEFAULT_DATABASE)


def check_name(name: str) -> str:
    """Return `name`. Raises ValueError if a database cannot have this name."""
    if not is_valid_name(name):
        raise ValueError(
            f"invalid database name {name[: MAX_NAME_CHARS + 1]!r}: use 1 to {MAX_NAME_CHARS} letters, digits, "
            "'_', '.' or '-', starting with a letter or a digit"
        )
    return name
