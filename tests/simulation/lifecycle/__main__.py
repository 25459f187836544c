"""Command line: `python -m tests.simulation.lifecycle --seeds N --from S`. Exits with 0 if all seeds pass."""

from __future__ import annotations

from tests.simulation.command_line import run_seeds
from tests.simulation.lifecycle.scenario import run_one
from tests.simulation.mutants.lifecycle import BY_NAME
from tests.simulation.sites.scenario import format_totals

if __name__ == "__main__":
    about = "Check that every copy holds a state that its source really had, or refuses."
    run_seeds(about, run_one, BY_NAME, format_totals)
