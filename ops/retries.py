"""The retry loop of the jobs that run continuously: backups, replicators and offloaders."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from typing import NamedTuple, TypeVar

T = TypeVar("T")


class Failure(NamedTuple):
    """A failed round. `is_new` is false if the previous round had the same message, which need not be logged."""

    error: Exception
    is_new: bool
    pause_seconds: float


def run_rounds(
    run_round: Callable[[], T],
    errors: tuple[type[Exception], ...],
    backoff_seconds: tuple[float, float],
    *,
    should_continue: Callable[[], bool] = lambda: True,
    on_resume: Callable[[T], object] = lambda _: None,
) -> Iterator[T | Failure]:
    """Call `run_round` repeatedly, and yield its result, or a Failure if it raises one of `errors`.

    A pause follows each failure. It doubles from the first to the second of `backoff_seconds`, and a success
    resets it. `on_resume` receives the first result after a failure. The caller waits between successful rounds.
    """
    shortest, longest = backoff_seconds
    last_error, pause = None, shortest
    while should_continue():
        try:
            result = run_round()
        except errors as error:
            yield Failure(error, str(error) != last_error, pause)
            time.sleep(pause)
            last_error, pause = str(error), min(2 * pause, longest)
            continue
        if last_error is not None:
            on_resume(result)
        last_error, pause = None, shortest
        yield result
