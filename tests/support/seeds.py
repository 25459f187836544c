"""A pytest plugin for `--mutants`, which searches for a seed that catches each of the simulators' mutants.

A harmless change of the product can make a seed miss its mutant, and the search for another is slow. So the tests
that use the fixture `find_seed` run only with that option, and then no other test runs. The seeds that they find
are written to RECORD, where they only shorten the next search.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.support.selection import deselect

RECORD = Path("tests", "simulation", "caught.json")
SEARCH_TIMEOUT_SECONDS = 3600

#: Takes a function that returns whether a seed catches the mutant, and the number of seeds to try.
FindSeed = Callable[[Callable[[int], object], int], None]


def _read_record(config: pytest.Config) -> dict[str, int]:
    return dict(json.loads((config.rootpath / RECORD).read_text()))


@pytest.fixture
def find_seed(request: pytest.FixtureRequest) -> FindSeed:
    """A function that fails the test only if no seed catches its mutant."""

    def find(is_caught: Callable[[int], object], max_seeds: int) -> None:
        recorded = _read_record(request.config).get(request.node.nodeid, 0)
        seed = next(filter(is_caught, dict.fromkeys([recorded, *range(max_seeds)])), None)
        if seed is None:
            pytest.fail(f"none of the first {max_seeds} seeds catches the mutant. Strengthen the simulator")
        request.node.user_properties.append(("seed", seed))

    return find


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    is_search = config.option.mutants
    deselect(config, items, lambda item: ("find_seed" in getattr(item, "fixturenames", ())) != is_search)
    if is_search:
        for item in items:
            item.add_marker(pytest.mark.timeout(SEARCH_TIMEOUT_SECONDS), append=False)


class Recorder:
    """Collects the seeds of all workers, and writes them in the main process."""

    def __init__(self) -> None:
        self._seeds: dict[str, object] = {}

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if (seed := dict(report.user_properties).get("seed")) is not None:
            self._seeds[report.nodeid] = seed

    def pytest_sessionfinish(self, session: pytest.Session, exitstatus: int) -> None:
        config = session.config
        has_found_all = not exitstatus and not (config.option.file_or_dir or config.option.keyword)
        seeds = self._seeds if has_found_all else _read_record(config) | self._seeds
        if self._seeds:
            (config.rootpath / RECORD).write_text(json.dumps(seeds, indent=1, sort_keys=True) + "\n")


def pytest_configure(config: pytest.Config) -> None:
    if config.option.mutants and not hasattr(config, "workerinput"):
        config.pluginmanager.register(Recorder())
