"""`python -m tests.simulation.sites --seeds N --from S`: exit status 0 only if every promise held."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

from tests.simulation.command_line import run_seeds
from tests.simulation.mutants_of_sites import BY_NAME
from tests.simulation.sites.run import Outcome, run_one


def _totals(outcomes: Sequence[Outcome]) -> str:
    counts = sum((each.counts for each in outcomes), Counter[str]())
    return ", ".join(f"{count:,} {what}" for what, count in counts.items())


if __name__ == "__main__":
    about = "Runs two clusters for each seed, of which one follows the other and takes over, while things break."
    run_seeds(about, run_one, BY_NAME, _totals)
