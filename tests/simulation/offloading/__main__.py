"""Command line of the offloading simulator: `python -m tests.simulation.offloading --seeds 1000`."""

from tests.simulation.command_line import run_seeds
from tests.simulation.mutants.offloading import BY_NAME
from tests.simulation.offloading.scenario import run_one
from tests.simulation.sites.scenario import format_totals

if __name__ == "__main__":
    run_seeds("Simulate offloaders, a faulty blob store and a cloned cluster.", run_one, BY_NAME, format_totals)
