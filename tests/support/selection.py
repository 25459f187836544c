"""Deselection of tests, for pytest plugins."""

from __future__ import annotations

from collections.abc import Callable

import pytest


def deselect(config: pytest.Config, items: list[pytest.Item], is_left_out: Callable[[pytest.Item], bool]) -> None:
    """Remove the tests for which `is_left_out` is true from `items`, and report them as deselected."""
    kept: list[pytest.Item] = []
    left_out: list[pytest.Item] = []
    for item in items:
        (left_out if is_left_out(item) else kept).append(item)
    config.hook.pytest_deselected(items=left_out)
    items[:] = kept
