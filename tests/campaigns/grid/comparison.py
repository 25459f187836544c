"""Runs the cells of two revisions, and saves each pair of runs, so that an interrupted grid resumes."""

from __future__ import annotations

import json
import subprocess
from dataclasses import asdict
from pathlib import Path

from tests.campaigns.grid.conditions import CONDITIONS, QUIET, Fault
from tests.campaigns.grid.fixtures import Fixtures
from tests.campaigns.grid.operations import OPERATIONS
from tests.campaigns.grid.results import MISSED, Cell, Pair, Run
from tests.campaigns.grid.runner import Runner
from tests.support.released import ROOT, Release, software

SIDES = "old", "new"
#: The shares of the quiet run's time after which a fault hits an operation that transfers no data. A later share
#: applies if a run was faster.
MIDWAY_SHARES = 0.5, 0.25, 0.1, 0


def extract_revision(revision: str) -> Release:
    """Return the software of a git revision, named by its commit. Raises ValueError for an unknown revision."""
    command = ["git", "rev-parse", "--verify", "--short=10", f"{revision}^{{commit}}"]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    if done.returncode:
        raise ValueError(f"{revision!r} is not a revision of this repository")
    return software(done.stdout.strip())


class Comparison:
    """The grid of the releases `old` and `new`, whose files are below `directory`."""

    def __init__(self, old: Release, new: Release, directory: Path) -> None:
        self._releases = {"old": old, "new": new}
        self._fixtures = Fixtures(directory)
        self.results = directory / "results" / f"{old.name}-{new.name}"
        self.results.mkdir(parents=True, exist_ok=True)

    def complete_cell(self, operation: str, condition: str) -> Cell:
        """Return a cell, after the runs that it still lacks."""
        path = self.results / f"{operation}.{condition}.json"
        saved = json.loads(path.read_text()) if path.exists() else []
        cell = Cell(operation, condition, [Pair(Run(**old), Run(**new)) for old, new in saved])
        while cell.needs_pair:
            sides = reversed(SIDES) if cell.pairs else SIDES
            cell.pairs.append(Pair(**{side: self._run_side(cell, side) for side in sides}))
            partial = path.with_suffix(".new")
            partial.write_text(json.dumps([[asdict(run) for run in pair] for pair in cell.pairs], indent=1))
            partial.replace(path)
        return cell

    def _run_side(self, cell: Cell, side: str) -> Run:
        condition, operation = CONDITIONS[cell.condition], OPERATIONS[cell.operation]
        size = operation.sizes[condition.is_slow]
        delays = [0.0]
        if issubclass(condition, Fault) and not operation.bytes_per_unit:
            quiet_seconds = getattr(self.complete_cell(cell.operation, QUIET).pairs[0], side).sending_seconds
            delays = [share * quiet_seconds for share in MIDWAY_SHARES]
        logs = self.results / f"{cell.operation}.{cell.condition}.{side}-{len(cell.pairs) + 1}"
        for delay in delays:
            runner = Runner(operation(size), condition(), delay)
            run = runner.run(self._fixtures, self._releases[side], self._releases["old"], logs)
            if run.outcome != MISSED:
                break
        return run
