"""Builds test cases from ZODB's storage test mixins, and checks that no test is left out."""

from __future__ import annotations

import itertools
import time
import unittest
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest
import ZODB.tests.util
from BTrees.tests import testConflict
from raftstorage.client import ClientStorage
from raftstorage.client.cluster.catalog import Catalog
from raftstorage.client.storage.commit.gaps import end_copy
from ZODB.FileStorage import FileStorage
from ZODB.POSException import StorageError
from ZODB.serialize import referencesf
from ZODB.tests import (
    BasicStorage,
    ConflictResolution,
    HistoryStorage,
    IteratorStorage,
    MTStorage,
    PackableStorage,
    PersistentStorage,
    ReadOnlyStorage,
    RecoveryStorage,
    RevisionStorage,
    StorageTestBase,
    Synchronization,
    TransactionalUndoStorage,
)
from ZODB.tests.hexstorage import HexStorage

if TYPE_CHECKING:
    from raftstorage.ops.local import LocalCluster

    from tests.conformance.conftest import Clusters

#: The number of checks in each mixin in ZODB 6.4. Running fewer would be a silent loss of coverage.
CHECKS = {
    BasicStorage.BasicStorage: 19,
    RevisionStorage.RevisionStorage: 7,
    HistoryStorage.HistoryStorage: 1,
    MTStorage.MTStorage: 5,
    PersistentStorage.PersistentStorage: 1,
    Synchronization.SynchronizedStorage: 7,
    ConflictResolution.ConflictResolvingStorage: 5,
    ConflictResolution.ConflictResolvingTransUndoStorage: 2,
    IteratorStorage.IteratorStorage: 8,
    IteratorStorage.ExtendedIteratorStorage: 1,
    ReadOnlyStorage.ReadOnlyStorage: 2,
    TransactionalUndoStorage.TransactionalUndoStorage: 18,
    PackableStorage.PackableStorageWithOptionalGC: 11,
    PackableStorage.PackableUndoStorage: 3,
    RecoveryStorage.RecoveryStorage: 5,
}


def checks_of(mixin: type) -> set[str]:
    """Return the names of a mixin's checks, with either the new or the old prefix."""
    return {name for name in dir(mixin) if name.startswith(("test", "check")) and callable(getattr(mixin, name))}


def run_old_prefix(case: type) -> type:
    """Gives each `check*` method a `test_check*` twin, which test runners find."""
    for name in [name for name in dir(case) if name.startswith("check")]:
        check: Callable[[Any], None] = getattr(case, name)
        setattr(case, f"test_{name}", lambda self, check=check: check(self))
    return case


def in_real_time(case: type) -> type:
    """Remove the fake clock that some checks install, because a cluster uses its own clock."""
    for name in dir(case):
        check = getattr(case, name)
        code = getattr(check, "__code__", None)
        if name.startswith("test") and code is not None and code.co_filename == ZODB.tests.util.__file__:
            setattr(case, name, check.__wrapped__)
    return case


def with_fewer_clients(case: type) -> type:
    """Run ZODB's longest race test only with `--thorough`: it opens 768 storages in 64 threads."""
    name = "test_race_external_invalidate_vs_disconnect"
    check = getattr(case, name, None)
    if check is not None:

        def race(self: Any) -> None:  # pytest cannot mark a lambda
            check(self)

        setattr(case, name, pytest.mark.thorough(race))
    return case


def missing(mixin: type, case: type) -> set[str]:
    """The mixin's checks that a test runner would not find in `case`."""
    names = {name if name.startswith("test") else f"test_{name}" for name in checks_of(mixin)}
    return names - set(unittest.TestLoader().getTestCaseNames(case))


class Case(StorageTestBase.StorageTestBase):
    """Opens `self._storage` on an empty database, as the mixins expect. A subclass provides the database."""

    _addresses: str

    def setUp(self) -> None:
        super().setUp()
        self.open()

    def client(self, **options: Any) -> Any:
        """Return a new, independent storage on the same database."""
        return ClientStorage(self._addresses, **{"pack_gc": True, **options})

    def open(self, read_only: bool = False) -> None:
        self._storage = self.client(read_only=read_only)


#: Checks that count objects or choose their own tids.
CHECKS_NEEDING_EMPTY_DATABASE = {
    "testBasics",
    "testLen",
    "test_tid_ordering_w_commit",
    "testLoadBeforeConsecutiveTids",
    "testIndicesInUndoInfo",
    "testIndicesInUndoLog",
    "testPackAfterUndoDeletion",
    "testTransactionalUndoAfterPack",
    "testTransactionalUndoAfterPackWithObjectUnlinkFromRoot",
    "testTransactionalUndoIterator",
    "testUndoLogMetadata",
}
#: Mixins whose checks all need an empty database.
MIXINS_NEEDING_EMPTY_DATABASE = (
    IteratorStorage.IteratorStorage,
    PackableStorage.PackableStorageWithOptionalGC,
    RecoveryStorage.RecoveryStorage,
    testConflict.NastyConfictFunctionalTests,
)
_numbers = itertools.count()


@contextmanager
def new_database(cluster: LocalCluster) -> Iterator[str]:
    """Create a database, yield its location, and drop it."""
    name, catalog = f"check-{next(_numbers)}", Catalog(cluster.addresses, False)
    catalog.create([name])
    yield f"{cluster.addresses}/{name}"
    catalog.drop(name, force=True)


class OnCluster(Case):
    """Runs on three node processes. A check that needs an empty database gets a new named database."""

    @pytest.fixture(autouse=True)
    def _set_up_database(self, clusters: Clusters) -> Iterator[None]:
        if self._testMethodName in CHECKS_NEEDING_EMPTY_DATABASE or isinstance(
            self, MIXINS_NEEDING_EMPTY_DATABASE
        ):
            with new_database(clusters.shared()) as self._addresses:
                yield
        else:
            self._addresses = clusters.shared().addresses
            yield


class Embedded(Case):
    """Runs on an embedded database in a single process."""

    @pytest.fixture(autouse=True)
    def _set_up_database(self, disk_directory: Path) -> None:
        self._addresses = f"embedded:{disk_directory}/database"


class Hex(HexStorage):
    def invalidate(self, transaction_id: bytes, oids: Iterable[bytes], version: str = "") -> None:
        """HexStorage passes a version argument, which ZODB 5 dropped. FileStorage never calls this method."""
        self.db.invalidate(transaction_id, oids)


class UnderHex(Embedded):
    """Runs under HexStorage, which transforms the records so that no node can read them."""

    def client(self, **options: Any) -> Any:
        return Hex(super().client(**options))


class DeduplicatedFileStorage:
    """Iterates a FileStorage with only the last record of each object in a transaction.

    FileStorage stores an object twice if several undos in one transaction changed it.
    """

    def __init__(self, storage: FileStorage) -> None:
        self._storage = storage

    def __getattr__(self, name: str) -> Any:
        return getattr(self._storage, name)

    def iterator(self) -> Iterator[Any]:
        for found in self._storage.iterator():
            records: dict[bytes, Any] = {}
            for record in found:
                records.pop(record.oid, None)
                records[record.oid] = record
            yield Records(found, list(records.values()))


class Records:
    """A transaction with a given list of records."""

    def __init__(self, found: Any, records: list[Any]) -> None:
        self._found = found
        self._records = records

    def __getattr__(self, name: str) -> Any:
        return getattr(self._found, name)

    def __iter__(self) -> Iterator[Any]:
        return iter(self._records)


class Recovery(RecoveryStorage.RecoveryStorage):
    """Copies from a FileStorage into RaftStorage."""

    _dst: Any

    def compare(self, storage1: Any, storage2: Any) -> None:
        super().compare(DeduplicatedFileStorage(storage1), storage2)

    def setUp(self) -> None:
        super().setUp()
        self._dst = self._storage
        self._storage = FileStorage("Source.fs")
        if hasattr(self._dst, "base"):
            self._dst.copyTransactionsFrom = self._copy_through_wrapper

    def _copy_through_wrapper(self, source: Any) -> None:
        """A wrapper copies with two-phase commits, so collection is refused until `raftstorage end-copy`."""
        wrapper = self._dst
        type(wrapper).copyTransactionsFrom(wrapper, source)
        with pytest.raises(StorageError, match="import or restore has not finished"):
            wrapper.pack(time.time(), referencesf)
        end_copy(wrapper.base.cluster, wrapper.lastTransaction())

    def tearDown(self) -> None:
        self._dst.close()
        super().tearDown()


class RecoveryToFile(RecoveryStorage.RecoveryStorage):
    """Copies from RaftStorage into a FileStorage."""

    _dst: Any

    def setUp(self) -> None:
        super().setUp()
        self._dst = FileStorage("Dest.fs")

    def tearDown(self) -> None:
        self._dst.close()
        super().tearDown()


#: Each group runs on its own database, so that failures are easier to locate. The name gives the direction of a
#: recovery.
MIXINS: dict[str, tuple[type, ...]] = {
    "Basic": (BasicStorage.BasicStorage,),
    "Revision": (RevisionStorage.RevisionStorage,),
    "History": (HistoryStorage.HistoryStorage,),
    "MT": (MTStorage.MTStorage,),
    "Persistent": (PersistentStorage.PersistentStorage,),
    "Synchronization": (Synchronization.SynchronizedStorage,),
    "ConflictResolution": (
        ConflictResolution.ConflictResolvingTransUndoStorage,
        ConflictResolution.ConflictResolvingStorage,
        TransactionalUndoStorage.TransactionalUndoStorage,
    ),
    "Iterator": (IteratorStorage.ExtendedIteratorStorage, IteratorStorage.IteratorStorage),
    "ReadOnly": (ReadOnlyStorage.ReadOnlyStorage,),
    "Packable": (PackableStorage.PackableStorageWithOptionalGC, PackableStorage.PackableUndoStorage),
    "RecoveryFromFile": (Recovery,),
    "RecoveryToFile": (RecoveryToFile,),
}


def make_cases(base: type[Case], module: str, names: Iterable[str] = tuple(MIXINS)) -> dict[str, type]:
    """Build one test case for each named group of mixins, under a name that test runners collect."""
    cases = {}
    for name in names:
        title = f"Test{name}{base.__name__}"
        features = {
            "__module__": module,
            "_new_storage_client": lambda self: self.client(),
            # The client sends the extension's bytes unchanged, and gets the same bytes back.
            "use_extension_bytes": True,
        }
        case = in_real_time(run_old_prefix(type(title, (*MIXINS[name], base), features)))
        # `test_leader_killed.py` covers this, with failovers.
        cases[title] = with_fewer_clients(case)
    return cases
