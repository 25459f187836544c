"""Waits for conditions that have no event."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from typing import TypeVar

T = TypeVar("T")
TIMEOUT_SECONDS = 60.0
#: A check is followed by a pause of this multiple of its duration, but of no more than MAX_BACKOFF_SECONDS.
BACKOFF_FACTOR = 5
MAX_BACKOFF_SECONDS = 0.2


def _pause_after_check(started: float, interval: float) -> None:
    """Sleep for `interval` seconds, or longer if the check that began at the monotonic time `started` was slow.

    Many checks query several nodes. Repeating them at a fixed rate would take half a core from those nodes.
    """
    backoff = min(BACKOFF_FACTOR * (time.monotonic() - started), MAX_BACKOFF_SECONDS)
    time.sleep(max(interval, backoff))


def wait_for(
    condition: Callable[[], T],
    what: str,
    timeout: float = TIMEOUT_SECONDS,
    interval: float = 0.02,
    retry_on: tuple[type[Exception], ...] = (),
) -> T:
    """Return the first true value of `condition()`. After `timeout` seconds, raise an error that names `what`."""
    deadline = time.monotonic() + timeout
    while True:
        started = time.monotonic()
        try:
            if value := condition():
                return value
            last: object = value
        except retry_on as error:
            last = error
        if time.monotonic() > deadline:
            raise AssertionError(f"timed out after {timeout:g} s waiting for {what}; last value: {last!r}")
        _pause_after_check(started, interval)


async def until(condition: Callable[[], object], interval: float = 0.005) -> None:
    """Let the event loop run until `condition()` is true. Raises TimeoutError after TIMEOUT_SECONDS."""
    async with asyncio.timeout(TIMEOUT_SECONDS):
        while not condition():  # noqa: ASYNC110
            await asyncio.sleep(interval)
