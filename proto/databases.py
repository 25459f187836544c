"""The rules for database names, which clients, nodes and commands share."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence

#: The name of the default database, which is ZEO's default storage name. An empty name means the same.
DEFAULT_DATABASE = "1"
MAX_NAME_CHARS = 63
#: The maximum number of databases that one transaction can change atomically.
MAX_JOINT_PARTICIPANTS = 16
#: The most other databases that one read barrier covers.
MAX_BARRIER_DATABASES = 256
#: The names that are reserved for the databases of `helm test` and of drills, which hold no application's data.
CHECK_DATABASES = ("raftstorage-checks", "drill")
#: A message names at most this many databases.
MAX_NAMED_DATABASES = 5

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


def select_with_data(last_tids: Mapping[str, bytes]) -> list[str]:
    """Return the sorted names of the databases that hold an application's data, given their last tids by name."""
    return sorted(name for name, tid in last_tids.items() if any(tid) and name not in CHECK_DATABASES)


def format_names(names: Sequence[str]) -> str:
    """Return a phrase such as "the databases blog, shop"."""
    more = len(names) - MAX_NAMED_DATABASES
    listed = ", ".join(names[:MAX_NAMED_DATABASES]) + (f" and {more} more" if more > 0 else "")
    return f"the database{'s' * (len(names) > 1)} {listed}"
