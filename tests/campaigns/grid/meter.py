"""Samples the peak memory of processes, and the peak bytes in their temporary directory."""

from __future__ import annotations

import os
import stat
import threading
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path

import psutil

from tests.support.memory import read_memory_field, reset_peak_memory

SAMPLE_SECONDS = 0.05
#: Child processes are found less often, because that reads the entries of all processes.
CHILD_SEARCH_SECONDS = 1.0


def count_temporary_bytes(directory: Path, pids: Iterable[int]) -> int:
    """Return the size of the files below `directory`, and of the unnamed files that these processes have there."""
    paths = [f"{parent}/{name}" for parent, _, names in os.walk(directory) for name in names]
    for pid in pids:
        with suppress(OSError), os.scandir(f"/proc/{pid}/fd") as descriptors:
            for descriptor in descriptors:
                with suppress(OSError):
                    if os.readlink(descriptor).startswith(f"{directory}/"):  # noqa: PTH115 - Path is too slow
                        paths.append(descriptor.path)
    sizes = {}  # by inode
    for path in paths:
        with suppress(OSError):
            status = os.stat(path)  # noqa: PTH116
            if stat.S_ISREG(status.st_mode):
                sizes[status.st_ino] = status.st_size
    return sum(sizes.values())


def list_family(pid: int) -> list[int]:
    with suppress(psutil.Error):
        return [pid, *(child.pid for child in psutil.Process(pid).children(recursive=True))]
    return []


def _sum_peak_memory(pids: list[int]) -> int:
    total = 0
    for pid in pids:
        with suppress(OSError, LookupError):  # the process has exited
            total += read_memory_field(pid, "VmHWM")
    return total


class Meter:
    """Samples in a thread while it is entered. A process's memory includes that of its children, such as jobs."""

    def __init__(self, temporary: Path, list_nodes: Callable[[], list[int]], clients: list[int]) -> None:
        self._temporary, self._list_nodes, self._clients = temporary, list_nodes, clients
        self.node_bytes = self.client_bytes = self.temporary_bytes = 0
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._run)

    def __enter__(self) -> Meter:
        for pid in self._list_nodes():
            reset_peak_memory(pid)  # a node's start may have replayed its log
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stopped.set()
        self._thread.join()

    def _run(self) -> None:
        while not self._stopped.is_set():
            nodes = [list_family(pid) for pid in self._list_nodes()]
            clients = [member for pid in self._clients for member in list_family(pid)]
            next_search = time.monotonic() + CHILD_SEARCH_SECONDS
            while time.monotonic() < next_search:
                self._sample(nodes, clients)
                if self._stopped.wait(SAMPLE_SECONDS):
                    break

    def _sample(self, nodes: list[list[int]], clients: list[int]) -> None:
        self.node_bytes = max([self.node_bytes, *map(_sum_peak_memory, nodes)])
        self.client_bytes = max(self.client_bytes, _sum_peak_memory(clients))
        pids = [*clients, *(pid for family in nodes for pid in family)]
        self.temporary_bytes = max(self.temporary_bytes, count_temporary_bytes(self._temporary, pids))
