"""Finds, freezes and kills this process's descendants, and measures their CPU time."""

import os
import signal
from collections import defaultdict
from contextlib import suppress
from pathlib import Path


def _read_stat(path):
    """Return the fields of a process's or thread's `stat` that follow its name, or [] if it is gone."""
    with suppress(OSError):
        return (path / "stat").read_text().rpartition(")")[2].split()
    return []


def _read_thread_states(pid):
    with suppress(OSError):
        return {fields[0] for task in Path(f"/proc/{pid}/task").iterdir() if (fields := _read_stat(task))}
    return set()


def is_alive(pid):
    """Return whether the process has a thread that has not exited, and so may still have open files."""
    return bool(_read_thread_states(pid) - {"Z", "X"})


def is_frozen(pid):
    """Return whether a thread has stopped. The others can then only finish their current system calls."""
    return "T" in _read_thread_states(pid)


def list_descendants():
    """Return the ids of the descendants. If this process is PID 1, they include daemons."""
    children = defaultdict(list)
    for path in Path("/proc").glob("[0-9]*"):
        if fields := _read_stat(path):
            children[int(fields[1])].append(int(path.name))
    found = list(children[os.getpid()])
    for pid in found:
        found += children[pid]
    return found


def send_signal(pids, number: signal.Signals):
    for pid in pids:
        with suppress(ProcessLookupError):
            os.kill(pid, number)


def measure_cpu_seconds():
    """Return the CPU time of this process and all its past and present descendants, without kernel threads."""
    rows = [_read_stat(Path(f"/proc/{pid}")) for pid in (os.getpid(), *list_descendants())]
    return sum(int(ticks) for fields in rows for ticks in fields[11:15]) / os.sysconf("SC_CLK_TCK")
