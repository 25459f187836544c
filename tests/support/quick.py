"""A pytest plugin for `--quick`, which chooses the tests of `tests/run --quick`.

A quick run has the tests with the mark `quick`, and all tests without the mark `integration` that
tests/slow.txt does not list. It skips a test that imports one of LARGE_MODULES.
"""

from __future__ import annotations

import sys

import pytest

from tests.support import durations
from tests.support.selection import deselect

#: Modules that the extra `test-quick` lacks, and that the tests of a quick run may import.
LARGE_MODULES = ("boto3", "botocore", "DateTime", "eventlet", "gevent", "matplotlib", "moto", "OFS", "relstorage")


def pytest_configure() -> None:
    """Make the imports of the large modules fail, so that every environment runs the same tests."""
    sys.modules.update(dict.fromkeys(LARGE_MODULES))


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    slow = durations.read_slow_functions(config.rootpath)

    def is_left_out(item: pytest.Item) -> bool:
        if item.get_closest_marker("quick"):
            return False
        return bool(item.get_closest_marker("integration")) or durations.get_function(item.nodeid) in slow

    deselect(config, items, is_left_out)


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector: pytest.Collector):
    report = yield
    if report.failed:
        _skip_for_large_module(report, collector, report.call.excinfo)
    return report


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item, call: pytest.CallInfo):
    report = yield
    if report.failed:
        _skip_for_large_module(report, item, call.excinfo)
    return report


def _skip_for_large_module(
    report, node: pytest.Item | pytest.Collector, failure: pytest.ExceptionInfo | None
) -> None:
    """Turn the failure into a skip if its cause is the import of a large module. ZConfig wraps such an error."""
    error = failure and failure.value
    while error is not None:
        if isinstance(error, ModuleNotFoundError) and (name := str(error.name).split(".")[0]) in LARGE_MODULES:
            report.outcome, report.longrepr = "skipped", (str(node.path), 0, f"a quick run does not use {name}")
            return
        error = error.__context__
