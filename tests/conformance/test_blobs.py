"""The blob suites of ZODB and ZEO on a live three-node cluster. ZODB's also runs embedded and under HexStorage.

Each test gets empty databases. ZODB's suite expects a clock that advances by a second on every read; its test
layer is applied to each test here. The packing test runs without that clock, because a cluster compares the pack
time with its own clock.
"""

from __future__ import annotations

import contextlib
import functools
import os
import threading
import unittest
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest
import transaction
from raftstorage.client import ClientStorage
from ZEO.tests.testZEO import CommonBlobTests
from ZODB import DB
from ZODB.blob import Blob, remove_committed
from ZODB.tests import StorageTestBase, testblob

from tests.conformance.blob_suites import (
    PACKING,
    Mirror,
    bounded_cache,
    cases_of,
    name_of,
    parameters,
    passes,
    run,
    suite_of,
)
from tests.conformance.cases import Hex, new_database, run_old_prefix

if TYPE_CHECKING:
    from raftstorage.ops.local import LocalCluster

    from tests.conformance.conftest import Clusters

#: The number of tests in ZODB 6.4's suite. Running fewer would be a silent loss of coverage.
SUITE_TESTS = 21


#: Other tests in testblob that create a storage. RaftStorage replaces their BlobStorage over a MappingStorage.
OTHERS = ("testblob.BlobCloneTests.testDeepCopyCanInvalidate", "blob_tempdir_txt")

#: Tests in testblob that do not apply to RaftStorage, with the reasons.
LEFT_OUT = {
    "blob_basic_txt": "a Blob that is in no database",
    "blob_consume_txt": "a Blob that is in no database",
    "blob_layout_txt": "ZODB's FilesystemHelper, and how a FileStorage's directory is laid out anew",
    "testblob.BushyLayoutTests.testBushyLayoutOIDToPathUnicode": "one of ZODB's layouts, without a storage",
    "blobstorage_packing_txt": "a storage that keeps no old revisions, and BlobStorage's own flags",
    "testblob.ZODBBlobConfigTest.test_map_config1": "the section <blobstorage>; <raftstorage> has a blob-dir",
    "testblob.ZODBBlobConfigTest.test_file_config1": "the section <blobstorage>; <raftstorage> has a blob-dir",
    "testblob.ZODBBlobConfigTest.test_blob_dir_needed": "the section <blobstorage>; ours works without a blob-dir",
}


@pytest.fixture
def on_a_cluster(clusters: Clusters) -> Iterator[Callable[[str], Any]]:
    cluster = clusters.shared()
    with contextlib.ExitStack() as stack:
        yield lambda blob_dir: Mirror(stack.enter_context(new_database(cluster)), blob_dir=blob_dir)


@pytest.fixture
def open_embedded(disk_directory: Path) -> Iterator[Callable[..., Any]]:
    addresses = [f"embedded:{disk_directory}/{number}" for number in range(2)]
    # Start the nodes first: a test that breaks `os.rename` must affect only the storages.
    nodes = [ClientStorage(address) for address in addresses]
    unused = iter(addresses)
    yield lambda blob_dir, **options: Mirror(next(unused), blob_dir=blob_dir, **options)
    for node in nodes:
        node.close()


@pytest.mark.parametrize("layered", parameters("Cluster"))
def test_zodbs_suite(layered: tuple[Any, Any], on_a_cluster: Callable[[str], Any]) -> None:
    run(*layered, on_a_cluster)


@pytest.mark.parametrize("layered", parameters("Shared"))
def test_zodbs_suite_in_a_shared_directory(layered: tuple[Any, Any], open_embedded: Callable[..., Any]) -> None:
    run(*layered, functools.partial(open_embedded, shared_blob_dir=True))


@pytest.mark.parametrize("layered", parameters("Embedded"))
def test_zodbs_suite_embedded(layered: tuple[Any, Any], open_embedded: Callable[..., Any]) -> None:
    run(*layered, open_embedded)


@pytest.mark.nightly
@pytest.mark.parametrize("layered", parameters("Hex"))
def test_zodbs_suite_over_hex(layered: tuple[Any, Any], open_embedded: Callable[..., Any]) -> None:
    run(*layered, lambda blob_dir: Hex(open_embedded(blob_dir)))


def test_the_suite_is_as_large_as_it_was() -> None:
    names = [name_of(case) for case in cases_of(suite_of("Counted"))]
    assert len(names) >= SUITE_TESTS
    assert PACKING in names


#: All tests of the module except the reusable suite, which the module runs on a FileStorage.
MODULE = {name_of(case): case for case in cases_of(testblob.test_suite())}


@pytest.mark.parametrize("name", OTHERS)
def test_other_zodb_blob_tests(name: str, shared_cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    made = []

    def make(blob_dir: str, base: Any) -> Any:
        made.append(ClientStorage(shared_cluster.addresses, blob_dir=blob_dir))
        return made[-1]

    monkeypatch.setattr("ZODB.blob.BlobStorage", make)
    passes(MODULE[name])
    assert made
    for storage in made:
        storage.close()


def test_every_zodb_blob_test_is_run_or_excluded() -> None:
    reusable = {
        name_of(case).replace("Counted", "BlobAdaptedFileStorage") for case in cases_of(suite_of("Counted"))
    }
    assert set(MODULE) - reusable == {*OTHERS, *LEFT_OUT}


# ---- ZEO's --------------------------------------------------------------------------------------------------


class BlobChecks(StorageTestBase.StorageTestBase, CommonBlobTests):  # type: ignore[misc]
    shared = False

    @pytest.fixture(autouse=True)
    def _start(self, shared_cluster: LocalCluster, tmp_path: Path) -> None:
        self._addresses = shared_cluster.addresses
        self.blob_cache_dir = os.fspath(tmp_path / "cache")

    def setUp(self) -> None:
        super().setUp()
        self._storage = ClientStorage(self._addresses, blob_dir=self.blob_cache_dir, shared_blob_dir=self.shared)


@run_old_prefix
class TestZeosChecks(BlobChecks):
    pass


@run_old_prefix
class TestZeosChecksShared(BlobChecks):
    shared = True


def test_zeos_checks_are_all_collected() -> None:
    names = {name for name in dir(CommonBlobTests) if name.startswith(("check", "test"))}
    assert len(names) >= 5
    for case in (TestZeosChecks, TestZeosChecksShared):
        assert {f"test_{name}" for name in names} <= set(unittest.TestLoader().getTestCaseNames(case))


def test_many_threads_load_an_uncached_blob(
    shared_cluster: LocalCluster, open_storage: Callable[..., Any], tmp_path: Path
) -> None:
    """Like ZEO's checkStoreAndLoadBlob, without its check of the server's directory."""
    data = b"".join(b"%d\n" % number for number in range(1_000_000))
    storage = open_storage(shared_cluster.addresses, blob_dir=tmp_path / "cache")
    db = DB(storage)
    with db.transaction() as connection:
        connection.root()["blob"] = Blob(data)
    blob = db.open().root()["blob"]
    with blob.open() as file:
        assert file.read() == data
    path = storage.loadBlob(blob._p_oid, blob._p_serial)
    remove_committed(path)
    found: list[str] = []
    threads = [
        threading.Thread(target=lambda: found.append(storage.loadBlob(blob._p_oid, blob._p_serial)))
        for _ in range(10)
    ]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert found == [path] * 10
    assert Path(path).read_bytes() == data
    transaction.abort()
    db.close()


@pytest.mark.nightly
def test_zeos_bounded_cache(shared_cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """Ten clients share a cache directory that is much smaller than the data they read."""
    bounded_cache(shared_cluster.addresses, monkeypatch)
