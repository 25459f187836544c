"""Commits and loads stay within their budgets of Python calls, so that the cost of a new layer is visible."""

from __future__ import annotations

import pytest

from tests.bench.calls import BUDGETS, measure_cluster, measure_embedded

COUNT = 60
#: A tick between two messages, or a slow machine, adds some calls, so the minimum over several attempts counts.
TOLERANCE, ATTEMPTS = 1.1, 4


@pytest.mark.timeout(600)
def test_commits_and_loads_stay_within_call_budgets() -> None:
    found: dict[str, float] = {}
    for _ in range(ATTEMPTS):
        for name, calls in (measure_cluster(COUNT) | measure_embedded(COUNT)).items():
            found[name] = min(calls.total, found.get(name, calls.total))
            assert calls.files(), f"no call of {name!r} was attributed to our modules"
        assert found.keys() == BUDGETS.keys()
        assert min(found.values()) > 10, "almost no calls were counted"
        over = {name: calls for name, calls in found.items() if calls > TOLERANCE * BUDGETS[name]}
        if not over:
            return
    pytest.fail(f"these operations exceed their call budgets: {over}")
