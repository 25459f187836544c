"""The bad and worse cells that do not fail the grid, each with its reason."""

from __future__ import annotations

from typing import NamedTuple

from tests.campaigns.grid.results import WRONG_DATA, Cell


class Acceptance(NamedTuple):
    operation: str
    #: An empty tuple stands for all conditions.
    conditions: tuple[str, ...]
    #: A fault or a measure.
    finding: str
    reason: str
    #: The last version without the cost, so that a further increase is still found. Empty for a fault.
    old_version: str = ""


#: This includes the requests and round trips that a release adds on purpose.
ACCEPTED: tuple[Acceptance, ...] = ()


def find_reason(cell: Cell, finding: str, old_version: str) -> str:
    """Return why a fault or a worse measure of the new side is accepted, or "". Wrong data never is."""
    for each in ACCEPTED:
        is_same_cell = each.operation == cell.operation and cell.condition in (each.conditions or [cell.condition])
        if is_same_cell and each.finding == finding != WRONG_DATA and each.old_version in ("", old_version):
            return each.reason
    return ""
