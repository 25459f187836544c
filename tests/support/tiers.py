"""A pytest plugin for the marks `integration`, `nightly`, `thorough` and `soak`.

Only a test with one of these marks may start a node or a process. Every test outside `tests/unit` and
`tests/architecture` gets the mark `integration` automatically.
"""

from __future__ import annotations

import functools
import subprocess
import threading
from contextlib import suppress
from multiprocessing.process import BaseProcess
from pathlib import Path

import pytest

from tests.support.selection import deselect

TESTS = Path(__file__).parents[1]
FAST_DIRECTORIES = ("unit", "architecture")

_started: set[str] = set()


def _record_calls(owner: type, method: str, description: str) -> None:
    original = getattr(owner, method)

    @functools.wraps(original)
    def record(*arguments, **options):
        if threading.current_thread() is threading.main_thread():  # another thread may belong to an earlier test
            _started.add(description)
        return original(*arguments, **options)

    setattr(owner, method, record)


def pytest_itemcollected(item: pytest.Item) -> None:
    if item.path.is_relative_to(TESTS) and item.path.relative_to(TESTS).parts[0] not in FAST_DIRECTORIES:
        item.add_marker(pytest.mark.integration)


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Deselect soak tests unless `-m` mentions them, and nightly and thorough tests without their options."""
    left_out = set()
    if "soak" not in config.option.markexpr:
        left_out.add("soak")
    if not config.option.thorough:
        left_out.add("thorough")
        if not config.option.nightly:
            left_out.add("nightly")
    deselect(config, items, lambda item: any(mark.name in left_out for mark in item.iter_markers()))


def pytest_collection_finish() -> None:
    with suppress(ImportError):  # a quick run and the environment for Python 3.14 have no matplotlib
        import matplotlib.font_manager  # noqa: F401 - on a new machine, the first import runs `fc-list`
    from raftstorage.node.embedded.node import EmbeddedNode
    from raftstorage.node.node import Node

    _record_calls(subprocess.Popen, "__init__", "a command")
    _record_calls(BaseProcess, "start", "a process")
    _record_calls(Node, "__init__", "a node")
    _record_calls(EmbeddedNode, "__init__", "an embedded database")


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup() -> None:
    _started.clear()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Item):
    result = yield
    if _started and not any(map(item.get_closest_marker, ("integration", "thorough", "soak"))):
        pytest.fail(f"this test starts {' and '.join(sorted(_started))}: mark it with pytest.mark.integration")
    return result
