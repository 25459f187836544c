"""The bad and worse cells that do not fail the grid, each with its reason."""

from __future__ import annotations

from typing import NamedTuple

from tests.campaigns.grid.results import REQUESTS, ROUND_TRIPS, WRONG_DATA, Cell


class Acceptance(NamedTuple):
    operation: str
    #: An empty tuple stands for all conditions.
    conditions: tuple[str, ...]
    #: A fault or a measure.
    finding: str
    reason: str
    #: The last version without the cost, so that a further increase is still found. Empty for a fault.
    old_version: str = ""


#: This includes the requests and round trips that a release adds on purpose. The default `consistency="latest"`
#: adds a read barrier to each `begin()`, `db.open()` and `db.transaction()`. That needs no entry, because a row
#: pays it once or twice, and not for each commit.
ACCEPTED = (
    Acceptance(
        "upload",
        ("threads",),
        REQUESTS,
        "the process's other threads keep saving during the upload, and their requests are counted",
        "0.15.0",
    ),
    Acceptance(
        "many-objects",
        ("threads",),
        ROUND_TRIPS,
        "the process's other threads keep saving during the commit, and their round trips are counted",
        "0.15.0",
    ),
)


def find_reason(cell: Cell, finding: str, old_version: str) -> str:
    """Return why a fault or a worse measure of the new side is accepted, or "". Wrong data never is."""
    for each in ACCEPTED:
        is_same_cell = each.operation == cell.operation and cell.condition in (each.conditions or [cell.condition])
        if is_same_cell and each.finding == finding != WRONG_DATA and each.old_version in ("", old_version):
            return each.reason
    return ""
