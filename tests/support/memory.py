"""Memory usage of a process, on Linux."""

from __future__ import annotations

import multiprocessing
from collections.abc import Callable
from pathlib import Path
from typing import Any


def read_memory_field(pid: int | str, field: str) -> int:
    """Return a field of /proc/PID/status, in bytes."""
    for line in Path(f"/proc/{pid}/status").read_text().splitlines():
        name, _, value = line.partition(":")
        if name == field:
            return int(value.split()[0]) << 10
    raise LookupError(f"/proc/{pid}/status has no field {field}")


def reset_peak_memory(pid: int | str) -> None:
    """Lower the field VmHWM to the process's current usage."""
    Path(f"/proc/{pid}/clear_refs").write_text("5")


class PeakMemoryMeter:
    """Measures how far a process's peak memory rises above its current usage. `pid` may be "self"."""

    def __init__(self, pid: int | str) -> None:
        self._pid = pid
        reset_peak_memory(pid)
        self._before = read_memory_field(pid, "VmRSS")

    def peak_growth(self) -> int:
        return read_memory_field(self._pid, "VmHWM") - self._before


def measure_in_new_process(measure: Callable[..., int], *calls: tuple[Any, ...]) -> list[int]:
    """Call `measure` with each tuple of arguments, in one new process, and return the results.

    Use this for a tight limit. tracemalloc counts the allocations of every thread, including the threads that
    other tests have started in a pytest worker.
    """
    with multiprocessing.get_context("spawn").Pool(1) as pool:
        return pool.starmap(measure, calls, chunksize=1)
