"""ZODB's storage tests on a named database, while another database of the cluster commits, packs and has blobs.

Each check gets a new database, which is dropped afterwards. CI runs a sample; `--thorough` runs every check.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from typing import Any

import pytest
import ZODB
from raftstorage.client import ClientStorage
from raftstorage.client.cluster.catalog import Catalog
from raftstorage.ops.local import LocalCluster
from raftstorage.proto import DATABASES_LEVEL
from ZODB.blob import Blob

from tests.conformance.blob_suites import Mirror, parameters, run
from tests.conformance.cases import Case, make_cases, new_database
from tests.support.worker import Worker

#: The checks that run without `--thorough`.
SAMPLE = {
    "testBasics",
    "testLen",
    "testLoadBeforeConsecutiveTids",
    "testSimpleHistory",
    "testSimpleIteration",
    "testResolve",
    "testTwoObjectUndo",
    "testPackAllRevisions",
    "testSimpleRecovery",
}
#: The neighbour's pause between commits, which leaves CPU time for the checks.
PAUSE_SECONDS = 0.02


@pytest.fixture(scope="module")
def busy_cluster(
    shared_cluster: LocalCluster, tmp_path_factory: pytest.TempPathFactory, wait_for: Callable[..., Any]
) -> Iterator[LocalCluster]:
    cluster = shared_cluster
    wait_for(lambda: cluster.status(cluster.leader(60.0)).level >= DATABASES_LEVEL, "the feature level")
    Catalog(cluster.addresses, False).create(["busy"])
    storage = ClientStorage(f"{cluster.addresses}/busy", blob_dir=tmp_path_factory.mktemp("blobs"))
    with closing(ZODB.DB(storage)) as db:

        def work(done: int) -> None:
            number = done + 1
            with db.transaction() as connection:
                root = connection.root()
                assert root.get("number", 0) == number - 1
                root["number"] = number
                if number % 10 == 1:
                    root["blob"], root["large"] = Blob(), os.urandom(300_000)
                    # Otherwise the blob's file is in the temporary directory, which the checks replace and delete.
                    connection.add(root["blob"])
                    with root["blob"].open("w") as file:
                        file.write(os.urandom(300_000))
                elif number % 10 == 2:
                    del root["large"]
            if number % 50 == 0:
                db.pack()

        with Worker(work, PAUSE_SECONDS) as neighbour:
            yield cluster
        assert neighbour.count


class OnNamedDatabase(Case):
    @pytest.fixture(autouse=True)
    def _set_up_database(self, busy_cluster: LocalCluster) -> Iterator[None]:
        with new_database(busy_cluster) as self._addresses:
            yield


@pytest.mark.thorough
@pytest.mark.parametrize("layered", parameters("Named"))
def test_zodbs_blob_suite(layered: tuple[Any, Any], busy_cluster: LocalCluster) -> None:
    with ExitStack() as stack:
        run(*layered, lambda blob_dir: Mirror(stack.enter_context(new_database(busy_cluster)), blob_dir=blob_dir))


def _only_if_thorough(check: Callable[..., None]) -> Callable[..., None]:
    @pytest.mark.thorough
    def test(self: Any, *arguments: Any) -> None:  # a new function, because other cases inherit the same check
        check(self, *arguments)

    return test


def _make_sampled_cases() -> dict[str, type]:
    cases = make_cases(OnNamedDatabase, __name__)
    for case in cases.values():
        for name in dir(case):
            if name.startswith("test") and name not in SAMPLE:
                setattr(case, name, _only_if_thorough(getattr(case, name)))
    return cases


globals().update(_make_sampled_cases())
