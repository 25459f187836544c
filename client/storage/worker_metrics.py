"""Adds up the client metrics of all processes that name one `metrics_address`, such as a web server's workers.

In the multiprocess mode of `prometheus_client`, each process writes its values to files in a shared directory.
Processes with different addresses may share that directory, and must not be counted on each other's ports. Each
process therefore records its address there, in the name of an empty file. It locks that file while it uses the
address, so the gauges of a killed process disappear without a hook in its parent.
"""

from __future__ import annotations

import fcntl
import hashlib
import os
import socket
from collections.abc import Iterable, Iterator
from pathlib import Path

from prometheus_client import REGISTRY, CollectorRegistry
from prometheus_client.core import Metric
from prometheus_client.multiprocess import MultiProcessCollector
from prometheus_client.registry import RestrictedRegistry

_CLIENT_PREFIX = "raftstorage_client_"
#: The only metric whose sum means nothing.
_LEADER_METRIC = "raftstorage_client_leader"


class WorkerRegistry(CollectorRegistry):
    """Collects the default registry, and adds the client metrics of the other processes that use `address`.

    The other processes count this process too, until `leave` is called. Raises OSError if it cannot be recorded.
    """

    def __init__(self, directory: Path, address: str) -> None:
        super().__init__()
        self._directory = directory.absolute()
        digest = hashlib.sha256(os.fsencode(f"{socket.gethostname()} {address}")).hexdigest()[:16]
        self._prefix, self._pid = f"raftstorage-{digest}-", str(os.getpid())
        self._descriptor = os.open(self._locate_record(self._pid), os.O_RDWR | os.O_CREAT, 0o666)
        try:
            fcntl.lockf(self._descriptor, fcntl.LOCK_EX)  # unlike with `flock`, a forked child does not inherit it
        except OSError:
            self.leave()
            raise

    def leave(self) -> None:
        """Withdraw this process's gauges. Its counters stay in the sums, which must never decrease."""
        os.close(self._descriptor)

    def restricted_registry(self, names: Iterable[str]) -> RestrictedRegistry:
        """Return a view for a scrape with `name[]` parameters."""
        indexed = CollectorRegistry(auto_describe=True)
        indexed.register(self)
        return indexed.restricted_registry(names)

    def collect(self) -> Iterator[Metric]:
        merged = MultiProcessCollector.merge(self._list_other_files())  # type: ignore[no-untyped-call]
        others = {each.name: each for each in merged if each.name.startswith(_CLIENT_PREFIX)}
        for metric in REGISTRY.collect():
            if metric.name in others:
                _add_samples(metric, others.pop(metric.name))
            yield metric
        yield from others.values()

    def list_running(self) -> set[str]:
        """Return the ids of the other processes that use the address now."""
        return {pid for pid in self._list_others() if _is_locked(self._locate_record(pid))}

    def _list_others(self) -> set[str]:
        records = self._directory.glob(f"{self._prefix}*")
        return {path.name.removeprefix(self._prefix) for path in records} - {self._pid}

    def _locate_record(self, pid: str) -> Path:
        return self._directory / f"{self._prefix}{pid}"

    def _list_other_files(self) -> Iterator[str]:
        """Yield the other processes' files, which `prometheus_client` names TYPE_PID.db or gauge_MODE_PID.db."""
        pids, running = self._list_others(), self.list_running()
        for path in self._directory.glob("*.db"):
            kind, _, pid = path.stem.rpartition("_")
            if pid in (running if kind.startswith("gauge") else pids):
                yield str(path)


def _is_locked(path: Path) -> bool:
    try:
        with path.open("rb") as file:
            fcntl.lockf(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except (BlockingIOError, PermissionError):  # POSIX allows either error for a lock that is held
        return True
    except FileNotFoundError:  # the directory is being emptied
        pass
    return False


def _add_samples(total: Metric, other: Metric) -> None:
    """Add the values of `other` to `total`, which keeps all its series."""
    samples = {(each.name, frozenset(each.labels.items())): each for each in total.samples}
    for sample in other.samples:
        key = sample.name, frozenset(sample.labels.items())
        if key not in samples:
            samples[key] = sample
        elif total.name != _LEADER_METRIC:
            samples[key] = sample._replace(value=samples[key].value + sample.value)
    total.samples = list(samples.values())
