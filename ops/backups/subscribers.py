"""The names under which backups subscribe to a database: the end of the location, and the start of the id."""

from __future__ import annotations

import re
from pathlib import Path

#: Maximum length of a subscriber name.
MAX_NAME_CHARACTERS = 100
#: Number of characters at the end of a subscriber name that come from the backup's id.
BACKUP_ID_CHARACTERS = 8

_DIRECTORY = re.compile(r"/databases/([0-9a-f]{32}) ")


def subscriber_location(location: str) -> str:
    """Return the part of a subscriber name that comes from the backup's location."""
    location = location if "://" in location else str(Path(location).resolve())
    return location[BACKUP_ID_CHARACTERS - MAX_NAME_CHARACTERS + 1 :]


def find_directory(name: str) -> str:
    """Return the directory in a backup set of the named database that the subscriber `name` saves, or ""."""
    found = _DIRECTORY.search(name)
    return found[1] if found else ""


def is_at_location(name: str, location: str) -> bool:
    """Return whether the subscriber `name` is the backup at `location`, or a part of the backup set there."""
    location, directory = location.rstrip("/") or "/", find_directory(name)
    candidates = [location, f"{location}/databases/{directory}"] if directory else [location]
    return name.rpartition(" ")[0] in (location, *map(subscriber_location, candidates))
