"""Checks that a recorded seed still catches a mutant. A search for a new seed is slow, so it must be requested."""

from __future__ import annotations

import os
import shlex
from collections.abc import Callable

import pytest

#: The environment variable that requests the search.
SEARCH_VARIABLE = "FIND_SEEDS"


def check_recorded_seed(seed: int | None, is_caught: Callable[[int], object], max_seeds: int) -> None:
    """Fail the test unless `is_caught(seed)`. A search tries the seeds below `max_seeds`."""
    if seed is not None and is_caught(seed):
        return
    problem = "the mutant has no recorded seed" if seed is None else f"seed {seed} no longer catches the mutant"
    if not os.environ.get(SEARCH_VARIABLE):
        test = shlex.quote(os.environ["PYTEST_CURRENT_TEST"].removesuffix(" (call)"))
        pytest.fail(f"{problem}. To find a new seed, run `{SEARCH_VARIABLE}=1 pytest {test}`")
    found = next(filter(is_caught, range(max_seeds)), None)
    if found is None:
        pytest.fail(f"{problem}, and none of the first {max_seeds} seeds catches it. Strengthen the checks")
    pytest.fail(f"{problem}. Record seed {found} in the table of seeds that this test reads")
