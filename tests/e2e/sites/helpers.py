"""Helpers that run replication, promotions and a writer across two sites."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any, Self

from raftstorage.client import open as open_database

from tests.support.command_helpers import read_until
from tests.support.commands import COMMAND, ForkedProcess, run_command

if TYPE_CHECKING:
    from raftstorage.ops.local import LocalCluster


@contextmanager
def following(site: LocalCluster, secondary: LocalCluster, errors: Path, *options: str) -> Iterator[ForkedProcess]:
    process = ForkedProcess(
        COMMAND, ["follow", site.addresses, "--cluster", secondary.addresses, *options], errors
    )
    try:
        read_until(process.stdout, "replicating from")
        yield process
    finally:
        process.kill()
        process.wait()


class BackgroundWorker:
    """A context manager that runs `_work` in a thread until the block exits."""

    def __init__(self) -> None:
        self._enough = threading.Event()
        self._thread = threading.Thread(target=self._work)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._enough.set()
        self._thread.join()

    def _work(self) -> None:
        raise NotImplementedError


class TwoSiteWriter(BackgroundWorker):
    """Increments a counter through a client that is configured with both sites. No commit may fail."""

    def __init__(self, sites: list[str]) -> None:
        self.acknowledged = 0
        self.longest = 0.0
        self._sites = sites
        super().__init__()

    def _work(self) -> None:
        with open_database(self._sites[0], other_site=self._sites[1], wait_timeout=60) as db:
            last = time.monotonic()
            while not self._enough.wait(0.002):
                with db.transaction() as connection:
                    root = connection.root()
                    root["number"] = number = root.get("number", 0) + 1
                assert number == self.acknowledged + 1, "an acknowledged commit was lost or applied twice"
                self.acknowledged = number
                self.longest = max(self.longest, time.monotonic() - last)
                last = time.monotonic()


def promote(cluster: LocalCluster, *more: str) -> Any:
    return run_command("promote", "--cluster", cluster.addresses, *more, timeout=60)
