"""A pytest plugin for `--quick`, which chooses the tests of `tests/run --quick`.

A quick run has the tests with the mark `quick`, and all tests without the mark `integration` that
tests/durations.txt does not list as slow. It skips a test that imports one of LARGE_MODULES.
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
def pytest_runtest_setup():
    return (yield from _skip_without_large_module())


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call():
    return (yield from _skip_without_large_module())


def _skip_without_large_module():
    try:
        return (yield)
    except ModuleNotFoundError as error:
        if (module := (error.name or "").partition(".")[0]) in LARGE_MODULES:
            pytest.skip(f"a quick run does not use {module}")
        raise
