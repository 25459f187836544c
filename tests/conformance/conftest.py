"""Empty clusters and empty databases for the conformance tests."""

from __future__ import annotations

import contextlib
import itertools
import os
import shutil
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from unittest import mock

import pytest
from raftstorage.ops.local import LocalCluster
from raftstorage.proto import DATABASES_LEVEL
from ZODB.tests.MTStorage import StorageClientThread

from tests.support.commands import ForkedCluster, start_fork_server
from tests.support.polling import wait_for

#: Half the usual election timeout, because most clusters serve only one test.
FAST_ELECTIONS = {"tick_ms": 25}
#: Long enough for a thread switch. ZODB's storage threads sleep for 10 ms, mostly with the commit lock held.
THREAD_PAUSE_SECONDS = 0.002
_HOME = tempfile.gettempdir()  # read before a ZODB test changes it


start_fork_server()  # before a test changes the temporary directory


class Clusters:
    """Provides clusters of three nodes. `end` kills a cluster's nodes and checks their logs for tracebacks."""

    def __init__(self, directory: Path, end: Callable[[LocalCluster], None]) -> None:
        self._directory = directory
        self._end = end
        self._numbers = itertools.count(1)
        self._kept = contextlib.ExitStack()
        self._shared: LocalCluster | None = None

    @contextlib.contextmanager
    def acquire(self) -> Iterator[LocalCluster]:
        """An empty cluster, which is removed afterwards."""
        directory = self._directory / f"cluster-{next(self._numbers)}"
        with ForkedCluster(nodes=3, directory=directory, options=FAST_ELECTIONS) as cluster:
            try:
                yield cluster
            finally:
                self._end(cluster)
        shutil.rmtree(directory)

    def shared(self) -> LocalCluster:
        """Return the same cluster each time, for tests that do not disrupt it."""
        if self._shared is None:
            self._shared = cluster = self._kept.enter_context(self.acquire())
            wait_for(lambda: cluster.status(cluster.leader(60.0)).level >= DATABASES_LEVEL, "the feature level")
        return self._shared

    def close(self) -> None:
        self._kept.close()


@pytest.fixture(autouse=True)
def _restore_directories() -> Iterator[None]:
    """Restore the working and temporary directories, which some ZODB tests leave changed."""
    previous_cwd, temporary = Path.cwd(), tempfile.tempdir
    yield
    os.chdir(previous_cwd)
    tempfile.tempdir = temporary


@pytest.fixture(autouse=True)
def _shorten_thread_pauses() -> Iterator[None]:
    with mock.patch.object(StorageClientThread, "pause", lambda _: time.sleep(THREAD_PAUSE_SECONDS)):
        yield


@contextlib.contextmanager
def _directory() -> Iterator[Path]:
    """Create a temporary directory, possibly in memory: ZODB's suites do not test durability."""
    with tempfile.TemporaryDirectory(prefix="raftstorage-test-", dir=_HOME) as directory:
        yield Path(directory).resolve()


@pytest.fixture(scope="session")
def make_disk_directory() -> Callable[[], contextlib.AbstractContextManager[Path]]:
    return _directory


@pytest.fixture(scope="module")  # an idle cluster would take CPU time from all later tests
def clusters(
    make_disk_directory: Callable[[], contextlib.AbstractContextManager[Path]],
    end_cluster: Callable[[LocalCluster], None],
) -> Iterator[Clusters]:
    with make_disk_directory() as directory:
        clusters = Clusters(directory, end_cluster)
        yield clusters
        clusters.close()
