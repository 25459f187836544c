"""The grid's verdicts, as one table in Markdown."""

from __future__ import annotations

import math

from tests.campaigns.grid.accepted import find_reason
from tests.campaigns.grid.results import ELECTIONS, MEASURES, STALL_CPU, Cell, Measure

_COLUMNS = (*MEASURES, Measure(STALL_CPU, 0), Measure(ELECTIONS, 0))


def _format_row(*cells: str) -> str:
    return f"| {' | '.join(cells)} |"


def format_heading() -> str:
    names = ["operation", "condition", "hit", "outcome", *(column.name for column in _COLUMNS), "verdict"]
    return _format_row(*names) + "\n" + "|---" * len(names) + "|"


def format_skipped(operation: str, condition: str, reason: str) -> str:
    return _format_row(operation, condition, *[""] * (2 + len(_COLUMNS)), f"skipped: {reason}")


def _list_findings(cell: Cell) -> list[tuple[str, str]]:
    faults = [("bad", fault) for fault in cell.list_faults("new")]
    return faults + [("worse", measure) for measure in cell.list_worse_measures()]


def has_passed(cell: Cell, old_version: str) -> bool:
    return all(find_reason(cell, finding, old_version) for _, finding in _list_findings(cell))


def _describe_verdict(cell: Cell, old_version: str) -> str:
    verdicts = []
    for kind, finding in _list_findings(cell):
        reason = find_reason(cell, finding, old_version)
        verdicts.append(f"{kind}: {finding} (accepted: {reason})" if reason else f"**{kind.upper()}: {finding}**")
    if faults := cell.list_faults("old"):
        verdicts.append(f"old is bad: {', '.join(faults)}")
    details = dict.fromkeys(
        " ".join(run.detail.split()).replace("|", "/")[:160] for pair in cell.pairs for run in pair if run.detail
    )
    return "; ".join([*verdicts, *details])


def format_cell(cell: Cell, old_version: str) -> str:
    """Return a row with the old and the new side of the first pair of runs."""
    runs = cell.pairs[0]
    outcomes = " / ".join(dict.fromkeys(run.outcome for run in runs))
    figures = [
        " / ".join(f"{run.figures.get(name, math.nan):.{decimals}f}" for run in runs)
        for name, _, decimals in _COLUMNS
    ]
    hits = " / ".join(dict.fromkeys(run.hit for run in runs))
    return _format_row(
        cell.operation, cell.condition, hits, outcomes, *figures, _describe_verdict(cell, old_version)
    )
