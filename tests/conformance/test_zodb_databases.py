"""ZODB's tests of databases and connections, with RaftStorage substituted for the storages they create.

`MappingStorage()`, `DB(None)`, `<mappingstorage/>`, `FileStorage("test.fs")` and `DB("test.fs")` all create an
embedded storage here. The same file name gives the same database.
"""

from __future__ import annotations

import contextlib
import importlib
import shutil
import time
import unittest
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import transaction
from raftstorage.client import ClientStorage
from raftstorage.node.embedded.service import LocalService

#: The number of checks in each module in ZODB 6.4, without the exclusions below.
MODULES = {
    "testDB": 17,
    "testConnection": 39,
    "testConnectionSavepoint": 7,
    "testZODB": 11,
    "testCache": 16,
    "testcrossdatabasereferences": 6,
    "testhistoricalconnections": 1,
    "testpersistentclass": 3,
    "testPersistentWeakref": 3,
}

#: Checks that are specific to another storage, with the reasons.
LEFT_OUT = {
    "testDB.connectionDebugInfo": "counts calls of time.time(): a node in the process looks at the clock, too",
    "testDB.passing_None_to_DB": "is about the class that DB(None) makes",
    "testDB.passing_a_file_name_to_DB": "is about the class and the file that DB(name) makes",
    "testDB.warn_when_data_records_are_big": "a record that ZODB begins to warn of, 16 MiB, is where ours refuses",
}


def flat(suite: Any) -> Iterator[unittest.TestCase]:
    if isinstance(suite, unittest.TestSuite):
        for each in suite:
            yield from flat(each)
    else:
        yield suite


def name_of(check: unittest.TestCase) -> str:
    return check.id().removeprefix("ZODB.tests.").rsplit("/", 1)[-1]


def checks_of(module: str) -> list[unittest.TestCase]:
    found = importlib.import_module(f"ZODB.tests.{module}")
    make = getattr(found, "test_suite", None)
    suite = unittest.defaultTestLoader.loadTestsFromModule(found) if make is None else make()
    return [check for check in flat(suite) if name_of(check) not in LEFT_OUT]


CHECKS = {module: checks_of(module) for module in MODULES}


class Storages:
    """Makes embedded storages in a directory, by name, and closes them all in the end."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._files = contextlib.ExitStack()
        self._made = 0

    def __call__(
        self, name: str = "", create: bool = False, read_only: bool = False, blob_dir: str | None = None, **_: Any
    ) -> ClientStorage:
        self._made += 1
        path = self._directory / (Path(name).name if name.endswith(".fs") else f"memory-{self._made}")
        if create and path.exists():
            shutil.rmtree(path)
        storage = ClientStorage(f"embedded:{path}", read_only=read_only, blob_dir=blob_dir)
        self._files.callback(storage.close)
        return storage

    def close(self) -> None:
        self._files.close()


@pytest.fixture
def storages(disk_directory: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Storages]:
    made = Storages(disk_directory)
    # Some tests install a fake clock. The embedded node must use it, as a FileStorage does.

    def clocked(driver, node, loads):
        return LocalService(driver, replace(node, clock=lambda: time.time()), loads)

    monkeypatch.setattr("raftstorage.node.embedded.node.LocalService", clocked)
    importlib.import_module("ZODB.tests.MVCCMappingStorage")  # derives from the one that is replaced
    for module in ("ZODB.MappingStorage.MappingStorage", "ZODB.FileStorage.FileStorage"):
        monkeypatch.setattr(module, made)
    yield made
    transaction.abort()
    made.close()


@pytest.mark.parametrize("check", [check for checks in CHECKS.values() for check in checks], ids=name_of)
def test_zodb(check: unittest.TestCase, storages: Storages) -> None:
    result = unittest.TestResult()
    check.run(result)
    assert result.testsRun == 1
    problems = [text for _, text in result.failures + result.errors]
    assert not problems, problems[0]


@pytest.mark.parametrize("module", MODULES)
def test_every_check_is_collected(module: str) -> None:
    assert len(CHECKS[module]) >= MODULES[module]
