"""Runs a coroutine for a blocking caller, in a way that a signal handler can interrupt safely.

An exception that a signal handler raises inside a running event loop hits an arbitrary task, or the loop itself.
Tasks are then left unfinished or log tracebacks. `asyncio.Runner` avoids this for Ctrl-C only.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Coroutine
from dataclasses import dataclass
from functools import partial
from typing import Any, TypeVar

from raftstorage.proto.util.event_loop import call_outside_loop

T = TypeVar("T")


@dataclass
class _Run:
    task: asyncio.Task[Any] | None = None
    interruption: BaseException | None = None


_thread = threading.local()  # `run` is the thread's current `_Run`, if it has one


def run_blocking(work: Coroutine[Any, Any, T], runner: asyncio.Runner | None = None) -> T:
    """Run `work` on the loop of `runner`, or on a new loop, and return its result. Any thread may call this."""
    return call_outside_loop(partial(_run, work, runner))


def interrupt(error: BaseException) -> None:
    """Raise `error` from a signal handler.

    Inside `run_blocking`, this cancels the work instead, and `run_blocking` raises `error` once the work has
    ended. A second interruption does not wait.
    """
    run: _Run | None = getattr(_thread, "run", None)
    if run is None or run.interruption is not None:
        raise error
    run.interruption = error
    if run.task is not None and not run.task.done():
        run.task.get_loop().call_soon_threadsafe(run.task.cancel)


def _run(work: Coroutine[Any, Any, T], runner: asyncio.Runner | None) -> T:
    run = _Run()

    async def main() -> T:
        run.task = asyncio.current_task()
        if run.interruption is not None:
            work.close()
            raise asyncio.CancelledError
        return await work

    try:
        _thread.run = run
        return asyncio.run(main()) if runner is None else runner.run(main())
    finally:
        _thread.run = None
        if run.task is not None and not run.task.get_loop().is_closed():
            run.task.cancel()  # another handler's exception may have stopped the loop, which will run again
        if run.interruption is not None:
            raise run.interruption from None
