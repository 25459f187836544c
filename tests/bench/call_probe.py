"""A probe that counts the Python calls of a process. See `probe_runner`.

As in Python's profiler, each resumption of a coroutine or generator counts as a call. Calls of C functions do not.
"""

from __future__ import annotations

import sys
import threading
from collections import Counter
from types import CodeType, FrameType

_calls: Counter[CodeType] = Counter()
_modules: dict[CodeType, str] = {}


def _count(frame: FrameType, event: str, argument: object) -> None:
    if event == "call":
        _modules[frame.f_code] = frame.f_globals.get("__name__", "")
        _calls[frame.f_code] += 1


def begin() -> None:
    """Count in all threads that are started later."""
    threading.setprofile(_count)


def found() -> dict[str, int]:
    """Return the calls so far, keyed by "module:function".

    The calls of this thread count from the first report on, because counting would make its imports very slow.
    """
    sys.setprofile(_count)
    calls: Counter[str] = Counter()
    for code, times in dict.copy(_calls).items():  # copy atomically: other threads keep counting
        calls[f"{_modules[code]}:{code.co_qualname}"] += times
    return dict(calls)
