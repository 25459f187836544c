"""The syntax of a backup's retention policy, which commands and node options share."""

from __future__ import annotations

import re
from typing import NamedTuple

_RULE = re.compile(r"(\d{1,4})([dwmy])")


class Retention(NamedTuple):
    """A retention policy: every point in time of the last `days`, plus one per recent week, month and year."""

    days: int = 0
    weeks: int = 0
    months: int = 0
    years: int = 0


def parse_retention(text: str) -> Retention:
    """Parse a retention policy such as "7d,4w,12m". Raises ValueError if it is invalid."""
    found: dict[str, int] = {}
    for word in text.lower().replace(" ", "").split(","):
        rule = _RULE.fullmatch(word)
        if rule is None or rule[2] in found:
            raise ValueError(
                f"invalid retention policy {text!r}: write it like 7d,4w,12m, with d for days, w for weeks, "
                "m for months and y for years"
            )
        found[rule[2]] = int(rule[1])
    return Retention(*(found.get(unit, 0) for unit in "dwmy"))
