"""Mutants of the containment and the repair of corrupt data."""

from __future__ import annotations

from contextlib import AbstractContextManager
from unittest import mock

from raftstorage.node.engine.engine import Engine
from raftstorage.node.engine.types import EngineError
from raftstorage.node.integrity.marker import CorruptionMarker
from raftstorage.node.integrity.repair import Repairer
from raftstorage.node.integrity.snapshot_guard import IncomingGuard
from raftstorage.node.service.reads.scheduler import ReadScheduler
from raftstorage.proto import storage_pb2 as pb


def calls_corrupt_data_missing() -> AbstractContextManager[object]:
    def report(*_: object) -> pb.Event:
        return pb.Event(failure=pb.Failure(reason=pb.NO_SUCH_OBJECT))

    return mock.patch.object(ReadScheduler, "_report_failed_read", report)


def stops_for_a_corrupt_read() -> AbstractContextManager[object]:
    def report(self: Engine, error: EngineError) -> None:
        raise error

    return mock.patch.object(Engine, "report_failed_read", report)


def installs_snapshots_without_a_check() -> AbstractContextManager[object]:
    return mock.patch.object(IncomingGuard, "_check", return_value="")


def deletes_the_last_intact_database() -> AbstractContextManager[object]:
    return mock.patch.object(IncomingGuard, "_keep_database")


def refuses_the_snapshot_that_commits_need() -> AbstractContextManager[object]:
    return mock.patch.object(IncomingGuard, "_is_needed", return_value=False)


def compacts_corrupt_tables() -> AbstractContextManager[object]:
    def update(self: CorruptionMarker) -> None:
        self._driver.databases.shared.store.pause_compactions(False)

    return mock.patch.object(CorruptionMarker, "_update_compactions", update)


def never_repairs() -> AbstractContextManager[object]:
    return mock.patch.object(Repairer, "repair")


CORRUPTION_MUTANTS = [
    calls_corrupt_data_missing,
    stops_for_a_corrupt_read,
    installs_snapshots_without_a_check,
    deletes_the_last_intact_database,
    refuses_the_snapshot_that_commits_need,
    compacts_corrupt_tables,
    never_repairs,
]
