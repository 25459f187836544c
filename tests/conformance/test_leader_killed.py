"""ZODB's storage tests while the leader is killed repeatedly. Applications must not notice the failovers.

CI runs the longest tests, so that each sees several leaders; `--thorough` runs all. ZODB's load and invalidation
races also run with disk caches, which each storage of a thread inherits from the previous storage. The blob suites
and the external garbage collection test run here too.
"""

from __future__ import annotations

import contextlib
import doctest
import os
import random
import re
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest
from raftstorage.ops.local import LocalCluster
from ZEO.tests.testZEO import CommonBlobTests
from ZODB.tests import racetest

from tests.conformance.blob_suites import Mirror, bounded_cache, parameters
from tests.conformance.blob_suites import run as run_of_blobs
from tests.conformance.cases import MIXINS, Case, checks_of, make_cases, missing, run_old_prefix
from tests.conformance.external_gc import run as run_external_gc
from tests.support import polling

if TYPE_CHECKING:
    from tests.conformance.conftest import Clusters

IN_CI = ("MT", "Packable")
#: Of ZODB's suite for blobs: commits, undo, and a copy from one cluster to another.
BLOBS_IN_CI = (
    "blob_transaction_txt",
    "testblob.LeaderKilledBlobUndoTests.testRedo",
    "testblob.LeaderKilledRecoveryBlobStorage.testSimpleBlobRecovery",
)
#: Timeouts longer than any period without a leader.
LONG_TIMEOUTS = {"wait_timeout": 120.0, "commit_timeout": 120.0}
#: Seconds from the start of a test to the first kill (at most), and from each election to the next kill.
FIRST_DEATH, NEXT_DEATH = 0.3, 2.0
#: Threads in a race test. `--thorough` uses the original number.
THREADS = 8
#: The time limit of a race test. ZODB's own limit does not allow for elections.
RACE_TIMEOUT_SECONDS = 240


@pytest.fixture(autouse=True)
def _shorten_thread_pauses() -> None:
    """Keep ZODB's own pauses, so that a test lasts for several leaders."""


class Killer:
    """Repeatedly kills the leader with SIGKILL and restarts it, until stopped."""

    def __init__(self, cluster: LocalCluster, rng: random.Random) -> None:
        self._cluster = cluster
        self._stop = threading.Event()
        self._pause = rng.uniform(0.0, FIRST_DEATH)
        self.errors: list[Exception] = []
        self._thread = threading.Thread(target=self._run, name="killer")

    def __enter__(self) -> Killer:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        self._thread.join()

    def _run(self) -> None:
        try:
            while not self._stop.wait(self._pause):
                leader = self._cluster.leader(LONG_TIMEOUTS["wait_timeout"])
                self._cluster.kill(leader)
                if self._stop.is_set():
                    break
                self._cluster.start(leader)
                polling.wait_for(lambda: self._stop.is_set() or self._cluster.leader() is not None, "a new leader")
                self._pause = NEXT_DEATH
        except Exception as error:
            self.errors.append(error)


@contextlib.contextmanager
def leader_killed(clusters: Clusters, rng: random.Random) -> Iterator[str]:
    """The addresses of an empty cluster whose leader is killed again and again."""
    with clusters.acquire() as cluster:
        with Killer(cluster, rng) as killer:
            yield cluster.addresses
        assert not killer.errors, killer.errors


class LeaderKilled(Case):
    @pytest.fixture(autouse=True)
    def _set_up_database(self, clusters: Clusters, rng: random.Random) -> Iterator[None]:
        with leader_killed(clusters, rng) as self._addresses:
            yield

    def client(self, **options: Any) -> Any:
        return super().client(**LONG_TIMEOUTS, **options)


for name, case in make_cases(LeaderKilled, __name__).items():
    if not any(name == f"Test{each}LeaderKilled" for each in IN_CI):
        case.pytestmark = [pytest.mark.thorough]  # type: ignore[attr-defined]
    globals()[name] = case


@pytest.mark.nightly
class TestRacesWithCachesInFiles(LeaderKilled, racetest.RaceTests):  # type: ignore[misc]
    @pytest.fixture(autouse=True)
    def _caches(self, tmp_path: Path) -> None:
        self._directory = tmp_path
        self.resumed = 0

    @pytest.fixture(autouse=True)
    def _extend_time_limit(self, monkeypatch: pytest.MonkeyPatch) -> None:
        wait = racetest.TestWorkGroup.wait
        monkeypatch.setattr(racetest.TestWorkGroup, "wait", lambda group, _: wait(group, RACE_TIMEOUT_SECONDS))

    @pytest.fixture(autouse=True)
    def _fewer_threads(self, request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
        """In the longest race 64 threads open a dozen storages each, one after the other."""
        start = racetest.TestWorkGroup.go

        def go(group: Any, *arguments: Any, **options: Any) -> None:
            if len(group.threadv) < THREADS:
                start(group, *arguments, **options)

        if not request.config.option.thorough:
            monkeypatch.setattr(racetest.TestWorkGroup, "go", go)

    def client(self, **options: Any) -> Any:
        """Open a storage with the cache that the thread's previous storage left."""
        path = self._directory / f"cache-{threading.get_ident()}"
        self.resumed += path.exists()
        return super().client(cache_path=path, **options)

    def _new_storage_client(self) -> Any:
        return self.client()

    def tearDown(self) -> None:
        super().tearDown()
        if "disconnect" in self._testMethodName:
            assert self.resumed


def test_all_races_are_collected() -> None:
    assert len(checks_of(racetest.RaceTests)) == 3


# ---- blobs and external garbage collection ---------------------------------------------------------------------


@pytest.fixture
def make_storage(clusters: Clusters, rng: random.Random) -> Iterator[Callable[[str], Any]]:
    """A factory of blob storages, each on its own empty cluster."""
    with contextlib.ExitStack() as stack:

        def make(blob_dir: str) -> Any:
            return Mirror(stack.enter_context(leader_killed(clusters, rng)), blob_dir=blob_dir, **LONG_TIMEOUTS)

        yield make


BLOBS = [
    pytest.param(*each.values, id=each.id, marks=() if each.id in BLOBS_IN_CI else pytest.mark.thorough)
    for each in parameters("LeaderKilled")
]


class AnyOid(doctest.OutputChecker):
    """Accepts any oid: oids allocated by a leader that was killed are skipped."""

    def __init__(self, checker: doctest.OutputChecker) -> None:
        self._checker = checker

    def check_output(self, want: str, got: str, flags: int) -> bool:
        return self._checker.check_output(
            *(re.sub("oid 0x[0-9a-f]+", "oid 0x01", text) for text in (want, got)), flags
        )


@pytest.mark.parametrize("layered", BLOBS)
def test_zodbs_blobs(
    layered: tuple[Any, Any], make_storage: Callable[[str], Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    _, case = layered
    if isinstance(case, doctest.DocTestCase):
        checker = case._dt_checker or doctest.OutputChecker()  # type: ignore[attr-defined]
        monkeypatch.setattr(case, "_dt_checker", AnyOid(checker))
    run_of_blobs(*layered, make_storage)


@run_old_prefix
class TestZeosBlobs(LeaderKilled, CommonBlobTests):  # type: ignore[misc]
    pytestmark = [pytest.mark.thorough]

    @pytest.fixture(autouse=True)
    def _blobs(self, tmp_path: Path) -> None:
        self.blob_cache_dir = os.fspath(tmp_path / "cache")

    def client(self, **options: Any) -> Any:
        return super().client(blob_dir=self.blob_cache_dir, **options)


@pytest.mark.thorough
def test_zeos_bounded_cache(clusters: Clusters, rng: random.Random, monkeypatch: pytest.MonkeyPatch) -> None:
    with leader_killed(clusters, rng) as addresses:
        bounded_cache(addresses, monkeypatch, **LONG_TIMEOUTS)


def test_external_gc(clusters: Clusters, rng: random.Random, disk_directory: Path) -> None:
    with leader_killed(clusters, rng) as addresses:
        run_external_gc(addresses, disk_directory, **LONG_TIMEOUTS)


def test_all_of_zeos_blob_checks_are_collected() -> None:
    assert not missing(CommonBlobTests, TestZeosBlobs)


def test_ci_subset_exists() -> None:
    assert set(IN_CI) < set(MIXINS)
    assert set(BLOBS_IN_CI) < {each.id for each in BLOBS}
