"""Collects the missing and corrupt files that readers work around, so that a command can still fail for them."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import contextmanager

log = logging.getLogger(__name__)

_collectors: list[set[str]] = []


def report_damage(error: Exception, consequence: str) -> None:
    """Warn that the work continues without a file. `error` says what is wrong with that file."""
    log.warning("warning: %s: %s", consequence, error)
    for problems in _collectors:
        problems.add(str(error))


@contextmanager
def collect_damage() -> Iterator[set[str]]:
    """Yield a set that receives the errors that any thread passes to `report_damage`."""
    _collectors.append(problems := set[str]())
    try:
        yield problems
    finally:
        _collectors[:] = [each for each in _collectors if each is not problems]
